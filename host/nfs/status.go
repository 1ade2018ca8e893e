package nfs

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// unreachable is the role shown for a server that does not answer. foreign is the role shown for a server that
// belongs to another file system.
const (
	unreachable = "unreachable"
	foreign     = "foreign"
)

// statusView is what `firn fs status --json` prints. Fields may be added, but never renamed.
type statusView struct {
	Name string `json:"name"`
	// Server is the address of the one that serves, or empty.
	Server   string       `json:"server"`
	Servers  []serverView `json:"servers"`
	Warnings []string     `json:"warnings"`

	best report // of Server
}

type serverView struct {
	Addr string `json:"addr"`
	report
}

func (s *servers) askAll(ctx context.Context, name string, addrs []string, req request) []serverView {
	out := make([]serverView, len(addrs))
	var asking sync.WaitGroup
	for i, addr := range addrs {
		asking.Go(func() {
			r, err := s.ask(ctx, addr, req)
			if err != nil {
				r = report{Role: unreachable, Problem: err.Error()}
			} else if !strings.EqualFold(r.Name, name) {
				r = report{Name: r.Name, Host: r.Host, Role: foreign, Problem: "it is a server of " + r.Name}
			}
			out[i] = serverView{addr, r}
		})
	}
	asking.Wait()
	return out
}

// survey asks the known servers of a file system for their reports, and then any further servers that those reports
// name.
func (s *servers) survey(ctx context.Context, name string, req request) statusView {
	v := statusView{Name: name, Servers: s.askAll(ctx, name, s.addrs, req), Warnings: []string{}}
	var more []string
	for _, one := range v.Servers {
		more = append(more, s.peers(name, one.Addr, one.report)...)
	}
	more = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(more))), func(addr string) bool {
		return slices.ContainsFunc(v.Servers, func(s serverView) bool { return s.Addr == addr || s.Advertised == addr })
	})
	v.Servers = append(v.Servers, s.askAll(ctx, name, more, req)...)
	spare := false
	for _, one := range v.Servers {
		spare = spare || one.Role == standby
		if one.Role != serving {
			continue
		}
		if v.Server != "" && one.ID != v.best.ID {
			v.Warnings = append(v.Warnings, fmt.Sprintf(
				"%s and %s serve two different volumes as %s: stop the one whose volume was renamed, or is in another cluster",
				v.Server, one.Addr, name))
		}
		if v.Server == "" || one.Tenure > v.best.Tenure {
			v.Server, v.best = one.Addr, one.report
		}
	}
	if v.Server != "" && !spare {
		v.Warnings = append(v.Warnings, fmt.Sprintf(
			"no server stands by, so programs wait if %s is lost: run `firn fs serve %s` on another machine",
			v.Server, name))
	}
	if api.NearlyFull(v.best.SizeBytes, v.best.FreeBytes) {
		v.Warnings = append(v.Warnings, fmt.Sprintf("only %s are free: delete files, or run `firn fs grow %s SIZE`",
			units.FormatSize(v.best.FreeBytes), name))
	}
	return v
}

// unserved returns an error if no machine serves.
func (v statusView) unserved() error {
	if v.Server != "" {
		return nil
	}
	var each []string
	for _, s := range v.Servers {
		each = append(each, s.Addr+": "+textfmt.Printable(cmp.Or(s.Problem, s.Role)))
	}
	return block.Errorf(block.Unavailable,
		"no machine serves %s (%s): run `firn fs serve %s`, or name the machine that does in --server",
		v.Name, strings.Join(each, "; "), v.Name)
}

func (v statusView) write(w io.Writer) {
	fmt.Fprintln(w, "SERVER\tHOST\tROLE\tNOTES")
	for _, s := range v.Servers {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", s.Addr, textfmt.OrDash(textfmt.Printable(s.Host)),
			textfmt.Printable(s.Role), textfmt.OrDash(textfmt.Printable(s.Problem)))
	}
	if b := v.best; v.Server != "" {
		fmt.Fprintf(w, "\nsize\t%s\nfree\t%s\nopen files\t%d\nhosts\t%s\n", units.FormatSize(b.SizeBytes),
			units.FormatSize(b.FreeBytes), b.OpenFiles,
			textfmt.OrDash(textfmt.Printable(strings.Join(b.Hosts, ", "))))
	}
	for _, text := range v.Warnings {
		fmt.Fprintln(w, "warning:", text)
	}
}

func statusCommand(c *console.Remote) *cobra.Command {
	var s servers
	cmd := &cobra.Command{
		Use: "status NAME", Short: "Show the servers, hosts and space of a file system", Args: cobra.ExactArgs(1),
		Long: `Ask the servers of a file system which of them serves, which hosts use it, and how full
it is. This fails if none serves, and warns if none stands by.`,
		Example: "  firn fs status home\n  firn fs status home --server fs1",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := checkName(args[0]); err != nil {
				return err
			}
			if err := s.open(cmd.Context(), args[0], 0); err != nil {
				return err
			}
			var v statusView
			err := c.Waiting(cmd.Context(), "asking the servers", func(ctx context.Context) error {
				v = s.survey(ctx, args[0], request{Details: true})
				return v.unserved()
			})
			return cmp.Or(c.Print(v, v.write), err)
		},
	}
	s.register(cmd, c)
	return cmd
}
