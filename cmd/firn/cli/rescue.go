package cli

import (
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
)

// Rescue returns `firn rescue`.
func Rescue(r *term.Remote) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rescue", Short: "Go on with what is left after a majority is lost for good", Args: cobra.NoArgs,
		Long: `Go on with what is left after a majority is lost for good.

The command lists each volume as whole, possibly behind, or lost, and asks. It then gives up
all nodes that do not answer, which can never return. If you can bring them back, do that
instead: it loses nothing. An interrupted rescue goes on when you repeat the command.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := cmd.Context()
			plan, err := call(ctx, r, "asking the nodes", r.API().Rescue.Plan, &api.PlanRescueRequest{})
			if err != nil {
				return err
			}
			v := viewRescue(plan, false)
			if err := r.Confirm(ctx, consent, v.question()); err != nil {
				return err
			}
			if !consent.DryRun {
				req := &api.ApplyRescueRequest{}
				for _, n := range plan.Gone {
					req.Nodes = append(req.Nodes, n.Id)
				}
				if plan, err = call(ctx, r, "rescuing", r.API().Rescue.Apply, req); err != nil {
					return err
				}
				v = viewRescue(plan, true)
			}
			return r.Print(v, v.write)
		},
	}
	r.Flags(cmd)
	consent.RegisterWithDryRun(cmd)
	return cmd
}

type rescueView struct {
	Rescued   bool                `json:"rescued"`
	Era       uint32              `json:"era"`
	Survivors []*api.RescueNode   `json:"survivors"`
	Gone      []*api.RescueNode   `json:"gone"`
	Volumes   []*api.RescueVolume `json:"volumes"`
	Warning   string              `json:"warning,omitzero"`
}

func viewRescue(p *api.RescuePlan, rescued bool) rescueView {
	return rescueView{rescued, p.Era, p.Survivors, append([]*api.RescueNode{}, p.Gone...),
		append([]*api.RescueVolume{}, p.Volumes...), p.Warning}
}

func (v rescueView) question() term.Question {
	var list strings.Builder
	v.write(&list)
	list.WriteString("\nWhat only the lost nodes had is lost. Clients of volumes that are not whole are cut off.\n" +
		"Make sure that the lost machines STAY OFF: if they meet each other, they are still a majority.")
	return term.Question{Text: "A rescue cannot be undone.", Items: strings.Split(list.String(), "\n"),
		Word: "they stay off", Always: true}
}

func (v rescueView) write(w io.Writer) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	gone := "does not answer, and would be given up"
	if v.Rescued {
		gone = "given up"
	}
	fmt.Fprintln(t, "NODE\tADDRESS\tSTATE")
	for _, n := range v.Survivors {
		fmt.Fprintf(t, "%d\t%s\tsurvives\n", n.Id, n.Addr)
	}
	for _, n := range v.Gone {
		fmt.Fprintf(t, "%d\t%s\t%s\n", n.Id, n.Addr, gone)
	}
	fmt.Fprintln(t, "\nVOLUME\tSTATE\tWHY")
	for _, one := range v.Volumes {
		fmt.Fprintf(t, "%s\t%s\t%s\n", one.Name, one.State, one.Reason)
		for _, name := range one.IncompleteSnapshots {
			fmt.Fprintf(t, "%s@%s\tincomplete\tthe survivors may lack some of its writes\n", one.Name, name)
		}
	}
	t.Flush()
	if v.Warning != "" {
		fmt.Fprintf(w, "\nWarning: %s.\n", v.Warning)
	}
	if v.Rescued {
		fmt.Fprintln(w, "\nThe cluster is rescued. Attach volumes that are possibly behind anew, and check their file\n"+
			"systems. Restore lost ones from backups. Volumes regain their replicas when you add machines.")
	}
}
