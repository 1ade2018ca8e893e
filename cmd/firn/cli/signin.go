package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// Console returns `firn console`.
func Console(r *term.Remote) *cobra.Command {
	var role, expires string
	var signOut bool
	cmd := &cobra.Command{
		Use: "console", Short: "Print a link that signs a browser in to the web console, once", Args: cobra.NoArgs,
		Example: "  firn console\n  firn console --role viewer --expires 30d",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if signOut {
				return changeAccess(cmd, r, r.API().Access.SignOutAll, &api.SignOutAllRequest{}, "all are signed out")
			}
			life, err := units.ParseTime(expires)
			if err != nil || life < time.Second {
				return block.Errorf(block.Invalid, "--expires %.40q is no length of time: write 30min or 7d", expires)
			}
			return ask(cmd, r, "creating the link", r.API().Access.CreateSignInLink,
				&api.CreateSignInLinkRequest{Role: role, LifetimeSeconds: int64(life / time.Second)},
				func(w io.Writer, l *api.SignInLink) {
					r.Notice(fmt.Sprintf("The link signs in once, as %s. Open it before %s.", l.Name, l.Expires))
					fmt.Fprintln(w, l.Url)
				})
		},
	}
	r.Flags(cmd)
	cmd.Flags().StringVar(&role, "role", "", "limit the session to this `ROLE`, such as viewer (default: all your rights)")
	cmd.Flags().StringVar(&expires, "expires", "12h", "the `TIME` for which the session lasts")
	cmd.Flags().BoolVar(&signOut, "sign-out-all", false, "end everybody's sessions and unused links instead")
	cmd.MarkFlagsMutuallyExclusive("role", "sign-out-all")
	return cmd
}
