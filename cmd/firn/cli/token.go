package cli

import (
	"cmp"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// Token returns `firn token`.
func Token(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "token", Short: "Manage tokens for people and scripts",
		Example: "  firn token create team-a > token\n  firn access grant team-a owner 'team-a-*'"}
	r.Flags(cmd)
	var req api.RemoveTokenRequest
	rm := &cobra.Command{
		Use: "rm NAME|FINGERPRINT", Short: "End all tokens of a name, or one; grants stay", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			return changeAccess(cmd, r, r.API().Access.RemoveToken, &req, "removed token %s", req.Name)
		},
	}
	rm.Flags().BoolVar(&req.Force, "force", false, forceAdminHelp)
	cmd.AddCommand(tokenCreate(r), rm, &cobra.Command{
		Use: "ls", Short: "List the tokens", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			l, err := call(cmd.Context(), r, "listing tokens", r.API().Access.ListAccess, &api.ListAccessRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(l.Tokens), func(w io.Writer) {
				fmt.Fprintln(w, "NAME\tEXPIRES\tFINGERPRINT")
				for _, t := range l.Tokens {
					if t.Expired {
						t.Expires = "expired"
					}
					fmt.Fprintf(w, "%s\t%s\t%s\n", t.Name, t.Expires, t.Fingerprint)
				}
			})
		},
	})
	return cmd
}

func tokenCreate(r *term.Remote) *cobra.Command {
	var expires string
	cmd := &cobra.Command{
		Use: "create NAME", Short: "Print a new token, once; it may do what NAME is granted", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			life, err := units.ParseTime(expires)
			if err != nil {
				return block.Errorf(block.Invalid, "--expires %.40q is no length of time: write 12h, 90d or 1y",
					expires)
			}
			return ask(cmd, r, "creating the token", r.API().Access.CreateToken,
				&api.CreateTokenRequest{Name: args[0], LifetimeSeconds: int64(life / time.Second)},
				func(w io.Writer, t *api.CreatedToken) {
					r.Notice("The token is shown only now, and expires at " + t.Token.GetExpires() + ".")
					for _, text := range t.Warnings {
						r.Warn(text)
					}
					fmt.Fprintln(w, t.Secret)
				})
		},
	}
	cmd.Flags().StringVar(&expires, "expires", "90d", "the `TIME` for which the token is valid")
	return cmd
}

// Login returns `firn login`.
func Login(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "login", Short: "Keep a token for your later commands",
		Long: `Check a token, and keep it for your later commands to the same cluster: those with the
same profile, or the same --api and --tls-ca. It is typed, or read from standard input
or --token-file.`,
		Example: "  firn login < token",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 { // it is not repeated, since it may be the token
				return block.Errorf(block.Invalid, "other users can see arguments: run `firn login`, and paste the token")
			}
			token, err := tokenToKeep(r)
			d, lost := r.Destination()
			if err := cmp.Or(err, lost); err != nil {
				return err
			}
			r.Present(token)
			who, err := call(cmd.Context(), r, "checking the token", r.API().Access.WhoAmI, &api.WhoAmIRequest{})
			if err == nil {
				err = r.Search.Logins.Save(d, who.ClusterId, token)
			}
			if err != nil {
				return err
			}
			return r.Print(JSON(who), func(w io.Writer) { fmt.Fprintln(w, "logged in as", who.Name) })
		},
	}
	r.Flags(cmd)
	return cmd
}

func tokenToKeep(r *term.Remote) (string, error) {
	if r.TokenFile != "" {
		return r.Token()
	}
	text, err := term.ReadSecret("", r.In, r.Err, r.InTerminal, "Token")
	if err != nil {
		return "", err
	}
	return authz.ParseToken(text)
}

// Logout returns `firn logout`.
func Logout(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "logout", Short: "Forget the token of firn login; it stays valid", Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			d, err := r.Destination()
			if err != nil {
				return err
			}
			had, err := r.Search.Logins.Forget(d)
			if err != nil {
				return err
			}
			return r.Print(map[string]bool{"forgotten": had}, func(w io.Writer) {
				fmt.Fprintln(w, map[bool]string{true: "logged out", false: "no token is kept for this cluster"}[had])
			})
		},
	}
	r.Flags(cmd)
	return cmd
}
