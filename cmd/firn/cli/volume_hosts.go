package cli

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
)

func volumeRelease(r *term.Remote) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "release NAME", Short: "Cut off the hosts that use a volume, for good", Args: cobra.ExactArgs(1),
		Long: `Cut off all hosts that use a volume, so that another one can attach it at once. Nothing
that they have sent takes effect later. Their devices of 'firn attach' fail and do not
connect again, not even if the host was paused meanwhile. To use the volume there again,
attach it again.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := lookUp(cmd.Context(), r, args[0])
			if err != nil {
				return err
			}
			hosts := "all hosts that use volume " + v.Name
			if len(v.ExclusiveTo) > 0 {
				hosts = fmt.Sprintf("volume %s from host %s", v.Name, strings.Join(v.ExclusiveTo, " and "))
			}
			text := fmt.Sprintf("This cuts off %s. Data that programs there have not yet written are lost.", hosts)
			err = r.Confirm(cmd.Context(), consent, term.Question{Text: text, Word: v.Name, Always: true})
			if err != nil {
				return err
			}
			v, err = callByID(cmd.Context(), r, "releasing "+v.Name, r.API().Admin.ReleaseVolume, v,
				func(name string) *api.ReleaseVolumeRequest { return &api.ReleaseVolumeRequest{Name: name} })
			if err != nil {
				return err
			}
			return done(r, v, "%s is free", v.Name)
		},
	}
	consent.Register(cmd)
	return cmd
}

func volumeAdmit(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "admit NAME HOST", Short: "Let a second host use an exclusive volume, for a live migration",
		Args: cobra.ExactArgs(2),
		Long: `Let a second host attach a volume that one host uses exclusively, for the live migration of
a virtual machine. HOST is the host's name, or that of an iSCSI initiator. After the
migration, 'firn detach NAME' on the first host leaves the volume to the second one.`,
		Example: "  firn volume admit vm1 host-b",
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := call(cmd.Context(), r, "admitting "+args[1], r.API().Admin.AdmitHost,
				&api.AdmitHostRequest{Name: args[0], Host: args[1]})
			if err != nil {
				return err
			}
			return done(r, v, "%s may attach %s, too", args[1], v.Name)
		},
	}
}
