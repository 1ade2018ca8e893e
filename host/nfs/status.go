package nfs

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"firn.io/firn/api"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// unreachable is the role shown for a server that does not answer. foreign is the role shown for a server that
// belongs to another file system.
const (
	unreachable = "unreachable"
	foreign     = "foreign"
)

// Status is what `firn fs show --json` prints. Fields may be added, but never renamed.
type Status struct {
	Name string `json:"name"`
	// Server is the address of the one that serves, or empty.
	Server   string         `json:"server"`
	Servers  []ServerStatus `json:"servers"`
	Warnings []string       `json:"warnings"`

	best serverReport // of Server
}

// ServerStatus is what one server says about itself, or why it does not.
type ServerStatus struct {
	Addr string `json:"addr"`
	serverReport
}

func (s *serverSet) callAll(ctx context.Context, name string, addrs []string, req controlRequest) []ServerStatus {
	out := make([]ServerStatus, len(addrs))
	var asking sync.WaitGroup
	for i, addr := range addrs {
		asking.Go(func() {
			r, err := s.call(ctx, addr, req)
			if err != nil {
				r = serverReport{Role: unreachable, Problem: err.Error()}
			} else if !strings.EqualFold(r.Name, name) {
				r = serverReport{Name: r.Name, Host: r.Host, Role: foreign, Problem: "it is a server of " + r.Name}
			}
			out[i] = ServerStatus{addr, r}
		})
	}
	asking.Wait()
	return out
}

// survey asks the known servers of a file system for their reports, and then any further servers that those reports
// name.
func (s *serverSet) survey(ctx context.Context, name string, req controlRequest) Status {
	v := Status{Name: name, Servers: s.callAll(ctx, name, s.addrs, req), Warnings: []string{}}
	var more []string
	for _, one := range v.Servers {
		more = append(more, s.peers(name, one.Addr, one.serverReport)...)
	}
	more = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(more))), func(addr string) bool {
		return slices.ContainsFunc(v.Servers,
			func(s ServerStatus) bool { return s.Addr == addr || s.Advertised == addr })
	})
	v.Servers = append(v.Servers, s.callAll(ctx, name, more, req)...)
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
		if v.Server == "" || one.AttachEpoch > v.best.AttachEpoch {
			v.Server, v.best = one.Addr, one.serverReport
		}
	}
	if v.Server != "" && !spare {
		v.Warnings = append(v.Warnings, fmt.Sprintf(
			"no server stands by, so programs wait if %s is lost: run `firn fs serve %s` on another machine",
			v.Server, name))
	}
	if api.NearlyFull(v.best.SizeBytes, v.best.FreeBytes) {
		v.Warnings = append(v.Warnings, fmt.Sprintf("only %s are free: delete files, or run `firn fs resize %s SIZE`",
			units.FormatSize(v.best.FreeBytes), name))
	}
	return v
}

// unserved returns an error if no machine serves.
func (v Status) unserved() error {
	if v.Server != "" {
		return nil
	}
	var each []string
	for _, s := range v.Servers {
		if s.Role == refusing {
			return block.Errorf(block.Denied, "the file server at %s refuses this host: %s", s.Addr,
				textfmt.Printable(s.Problem))
		}
		each = append(each, s.Addr+": "+textfmt.Printable(cmp.Or(s.Problem, s.Role)))
	}
	return block.Errorf(block.Unavailable,
		"no machine serves %s (%s): run `firn fs serve %s`, or name the machine that does in --server",
		v.Name, strings.Join(each, "; "), v.Name)
}

// Serving returns the report of the server that serves. It is empty if there is none.
func (v Status) Serving() ServerStatus {
	for _, s := range v.Servers {
		if s.Addr == v.Server && s.Role == serving {
			return s
		}
	}
	return ServerStatus{}
}

// Survey asks the servers of a file system for their reports. It begins with those at addrs, or else with those
// that the cluster knows. If it has asked them and none serves, it returns both their status and an error.
func Survey(ctx context.Context, cluster remote.Cluster, name string, addrs []string,
	waits progress.Reporter) (*Status, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	s := serverSet{api: cluster, addrs: slices.Clone(addrs), waits: waits}
	if err := s.open(ctx, name, 0); err != nil {
		return nil, err
	}
	var v Status
	err := waits.Waiting(ctx, "asking the servers", func(ctx context.Context) error {
		v = s.survey(ctx, name, controlRequest{Details: true})
		return v.unserved()
	})
	return &v, err
}
