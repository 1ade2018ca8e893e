package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/attach"
	"firn.io/firn/internal/progress"
)

// detachedView is what `firn detach --json` prints. Gateway is empty if the volume was not
// attached.
type detachedView struct {
	Volume  string `json:"volume"`
	Gateway string `json:"gateway"`
	Removed bool   `json:"removed"`
}

// Detach returns `firn detach`, which detaches a device of this machine, or a volume from its
// gateway.
func Detach(r *term.Remote) *cobra.Command {
	var force, flushOnly bool
	var runDir string
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "detach NAME|DEVICE", Short: "Detach a device of this machine, or a volume from its gateway",
		Args: cobra.ExactArgs(1),
		Long: `If 'firn attach' attached the volume on this machine, disconnect its device. A
device in use (mounted, or open for writing, as by a virtual machine) stays. So
does one whose cached writes cannot be written to the volume. To disconnect it
anyway, name the DEVICE and add --force; its requests then fail.

Otherwise detach the volume from its gateway, so that another gateway can attach
it at once. Without --force this fails if the volume has clients. With --force the
clients are cut off, and the gateway does not attach the volume again for some
seconds. A gateway that does not answer loses the volume too: the nodes refuse
what it still sends, and the next gateway waits until the old one has certainly
stopped serving.`,
		Example: "  firn detach vm1\n  firn detach /dev/nbd0\n  firn detach vm1 --force",
		RunE: func(cmd *cobra.Command, args []string) error {
			if flushOnly {
				return attach.FlushInherited(args[0])
			}
			if force {
				if err := r.Confirm(cmd.Context(), consent, term.Question{Text: "This cuts off all that use " +
					args[0] + ". Data that they have not yet written are lost."}); err != nil {
					return err
				}
			}
			if v, done, err := attach.Detach(runDir, args[0], force); err != nil {
				return err
			} else if done {
				return r.Print(v, func(w io.Writer) { fmt.Fprintf(w, "%s is detached from %s\n", v.Export, v.Device) })
			}
			answer, err := progress.Call(cmd.Context(), r, "detaching "+args[0], r.API().Admin.DetachVolume,
				&api.DetachVolumeRequest{Name: args[0], Force: force})
			if err != nil {
				return err
			}
			v := detachedView{Volume: args[0], Gateway: answer.Gateway, Removed: answer.Removed}
			return r.Print(v, func(w io.Writer) {
				switch {
				case v.Gateway == "":
					fmt.Fprintf(w, "%s is not attached\n", v.Volume)
				case v.Removed:
					fmt.Fprintf(w, "%s was taken from gateway %s, which does not answer\n", v.Volume, v.Gateway)
				default:
					fmt.Fprintf(w, "%s is detached from gateway %s\n", v.Volume, v.Gateway)
				}
			})
		},
	}
	cmd.Flags().BoolVar(&force, "force", false,
		"detach even if there are clients (they are cut off) or the gateway does not answer")
	cmd.Flags().BoolVar(&flushOnly, attach.FlushFlag, false, "only write the dirty pages of inherited files")
	cmd.Flags().Lookup(attach.FlushFlag).Hidden = true
	term.FlagOnly(cmd, "force", attach.FlushFlag)
	runDirFlag(cmd.Flags(), &runDir)
	consent.Register(cmd)
	r.Flags(cmd)
	return cmd
}
