package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// Access returns `firn access`.
func Access(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "access", Short: "Say who may do what",
		Long: `Say who may do what. A grant gives somebody a role for some volumes.

WHO      the name in a certificate or of a token, user:NAME, group:NAME, chap:NAME,
         sha256:FINGERPRINT, or anonymous for everybody
ROLE     viewer, read, use, backup, owner, admin or member
PATTERN  a volume's name or UUID, or the start of names and '*'`,
		Example: "  firn access grant team-a owner 'team-a-*'\n  firn access mode report\n  firn access mode enforce",
	}
	r.Flags(cmd)
	cmd.AddCommand(accessGrant(r), accessLs(r), accessRevoke(r), accessCheck(r), accessMode(r), accessClients(r))
	return cmd
}

// changeAccess sends a change of the rules, and prints its warnings and then the text done.
func changeAccess[Q any](cmd *cobra.Command, r *term.Remote, send clientMethod[Q, *api.AccessChange], request Q,
	done string, args ...any) error {
	change, err := call(cmd.Context(), r, "changing the access rules", send, request)
	if err != nil {
		return err
	}
	return r.Print(JSON(change), func(w io.Writer) {
		for _, text := range change.Warnings {
			r.Warn(text)
		}
		fmt.Fprintf(w, done+"\n", args...)
	})
}

func grantOf(args []string) *api.Grant {
	return &api.Grant{Who: args[0], Role: args[1], Pattern: append(args, string(authz.All))[2]}
}

func accessGrant(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "grant WHO ROLE [PATTERN]", Short: "Give a role for some volumes, or for all", Args: cobra.RangeArgs(2, 3),
		Example: "  firn access grant team-a owner 'team-a-*'\n  firn access grant user:alice admin",
		RunE: func(cmd *cobra.Command, args []string) error {
			g := grantOf(args)
			return changeAccess(cmd, r, r.API().Access.Grant, &api.GrantRequest{Grant: g},
				"%s has the role %s for %s", g.Who, g.Role, textfmt.Quote(g.Pattern))
		},
	}
}

func accessRevoke(r *term.Remote) *cobra.Command {
	var req api.RevokeRequest
	cmd := &cobra.Command{
		Use: "revoke WHO [ROLE [PATTERN]]", Short: "Take back a grant, or shut somebody out",
		Args: cobra.RangeArgs(1, 3),
		Long: `Take back one grant. Without ROLE, refuse a name or a fingerprint altogether, in every
mode; its grants stay for --undo. Connections that lose their right are closed.`,
		Example: "  firn access revoke team-a owner 'team-a-*'\n  firn access revoke host-7",
		RunE: func(cmd *cobra.Command, args []string) error {
			switch req.Who = args[0]; {
			case len(args) == 1 && req.Undo:
				return changeAccess(cmd, r, r.API().Access.Revoke, &req, "%s is no longer revoked", req.Who)
			case len(args) == 1:
				return changeAccess(cmd, r, r.API().Access.Revoke, &req, "%s is revoked; --undo reverses that", req.Who)
			case req.Undo:
				return block.Errorf(block.Invalid, "--undo takes no role: `firn access grant` brings a grant back")
			}
			g := grantOf(args)
			return changeAccess(cmd, r, r.API().Access.RemoveGrant, &api.GrantRequest{Grant: g, Force: req.Force},
				"took the role %s for %s from %s", g.Role, textfmt.Quote(g.Pattern), g.Who)
		},
	}
	cmd.Flags().BoolVar(&req.Undo, "undo", false, "let a revoked name or fingerprint in again")
	cmd.Flags().BoolVar(&req.Force, "force", false, forceAdminHelp)
	return cmd
}

const forceAdminHelp = "also if this shuts out you, or the last admin besides root"

func accessLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the grants, and who is revoked", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return ask(cmd, r, "listing grants", r.API().Access.ListAccess, &api.ListAccessRequest{},
				func(w io.Writer, l *api.AccessList) {
					fmt.Fprintln(w, "WHO\tROLE\tVOLUMES")
					for _, g := range l.Grants {
						fmt.Fprintf(w, "%s\t%s\t%s\n", g.Who, g.Role, g.Pattern)
					}
					for _, who := range l.Revoked {
						fmt.Fprintf(w, "%s\trevoked\t-\n", who)
					}
					fmt.Fprintln(w, "mode:", l.Mode)
				})
		},
	}
}

func accessCheck(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "check WHO WHAT [VOLUME]", Short: "Explain why somebody may do something, or not",
		Args: cobra.RangeArgs(2, 3),
		Long: `Explain why somebody may do something, or not. The exit status is 12 if not.

WHAT is see, read, write, backup or manage for a volume (default: for all), and
monitor, administer or replicate for the cluster.`,
		Example: "  firn access check team-a write team-a-db",
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := call(cmd.Context(), r, "checking", r.API().Access.CheckAccess,
				&api.CheckAccessRequest{Who: args[0], Right: args[1], Volume: append(args, "")[2]})
			if err == nil {
				err = r.Print(JSON(v), func(w io.Writer) { fmt.Fprintln(w, v.Reason) })
			}
			if err == nil && !v.Allowed {
				err = term.Shown(block.Errorf(block.Denied, "refused"))
			}
			return err
		},
	}
}

func accessMode(r *term.Remote) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "mode [open|report|enforce]", Short: "Show or set what happens without a grant",
		Args: cobra.MaximumNArgs(1),
		Long: `Show or set what happens to a request that no grant allows: open allows it, report
allows and logs it, enforce refuses it. Without an argument, this also suggests grants
for what report has logged.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 || args[0] == string(authz.Enforce) && r.Asks(consent) {
				l, err := call(cmd.Context(), r, "asking for the mode", r.API().Access.ListAccess,
					&api.ListAccessRequest{Suggest: true})
				if err != nil {
					return err
				}
				if len(args) == 0 {
					return r.Print(map[string]any{"mode": l.Mode, "suggestions": listOf(l.Suggestions)},
						func(w io.Writer) { fmt.Fprintln(w, l.Mode+suggested(l)) })
				}
				if err := r.Confirm(cmd.Context(), consent, term.Question{Word: args[0], Text: fmt.Sprintf(
					"Whoever lacks a grant is cut off at once. Grants that `firn access mode` suggests: %d.",
					len(l.Suggestions))}); err != nil {
					return err
				}
			}
			return changeAccess(cmd, r, r.API().Access.SetMode, &api.SetModeRequest{Mode: args[0]}, "the mode is %s",
				args[0])
		},
	}
	consent.Register(cmd)
	return cmd
}

func suggested(l *api.AccessList) (text string) {
	if len(l.Suggestions) > 0 {
		text = "\nThese grants would allow what was logged. Give only those that you want:"
	}
	for _, g := range l.Suggestions {
		text += "\n  " + g.Command()
	}
	return text
}

func accessClients(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "clients", Short: "List the machines that have joined as clients", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			list, err := call(cmd.Context(), r, "asking the cluster", r.API().Hosts.ListClients,
				&api.ListClientsRequest{})
			if err != nil {
				return err
			}
			return r.Print(List[*api.EnrolledClient](list.Clients), func(w io.Writer) {
				fmt.Fprintln(w, "NAME\tID\tWITHOUT GRANTS\tEXPIRES")
				for _, c := range list.Clients {
					if c.Revoked {
						c.Expires = "revoked"
					}
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", c.Name, c.Id, textfmt.OrDash(c.Role), c.Expires)
				}
			})
		},
	}
}
