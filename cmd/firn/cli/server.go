package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/await"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/netprobe"
	"firn.io/firn/internal/textfmt"
)

// AddressHelp describes --address.
const AddressHelp = "HOST[:PORT] or network at which other servers reach this one (default: found out; ports from 7440)"

// Invite returns `firn invite`.
func Invite(r *term.Remote) *cobra.Command {
	req := &api.InviteRequest{}
	var client, admin bool
	cmd := &cobra.Command{
		Use: "invite", Short: "Print an invitation for a new server or client", Args: cobra.NoArgs,
		Long: `Print an invitation, to be given to 'firn join' on another machine.

It is good for one machine and one hour, while this server runs. The first one opens
this server's ports 7440 to 7445. Volumes stay in use.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case admin && !client:
				return block.Errorf(block.Invalid, "--admin needs --client: servers always run commands")
			case admin:
				req.Role = string(enroll.RoleAdmin)
			case client:
				req.Role = string(enroll.RoleAttach)
			}
			v, err := call(cmd.Context(), r, "making an invitation", r.API().Servers.Invite, req)
			if err != nil {
				return err
			}
			if v.Name != "" {
				r.Notice("the client will be called " + v.Name)
			} else if req.Name+req.Grant+req.Pattern != "" {
				return block.Errorf(block.Unsupported, "this server gives clients no names or roles: upgrade it")
			}
			warnOfAddress(cmd.Context(), r, v.Address)
			r.Notice("within an hour, run `firn join` with this invitation on a machine that reaches " + v.Address + ":")
			return r.Print(JSON(v), func(w io.Writer) { fmt.Fprintln(w, v.Token) })
		},
	}
	r.Flags(cmd)
	cmd.Flags().BoolVar(&client, "client", false, "for a machine that attaches volumes, and stores none")
	cmd.Flags().BoolVar(&admin, "admin", false, "with --client: it may also run commands")
	cmd.Flags().StringVar(&req.Grant, "role", "", "with --client: its only role, as in 'firn access', or none")
	cmd.Flags().StringVar(&req.Pattern, "pattern", "", "the volumes of --role (default: all)")
	cmd.Flags().StringVar(&req.Name, "name", "", "with --client: its name in grants (default: a new one)")
	cmd.Flags().StringVar(&req.Address, "address", "", AddressHelp)
	return cmd
}

// Join returns `firn join`.
func Join(r *term.Remote) *cobra.Command {
	req, by := &api.JoinRequest{}, locate.BySecret{}
	cmd := &cobra.Command{
		Use: "join [TOKEN]", Short: "Make this machine a server or a client of a cluster", Args: cobra.MaximumNArgs(1),
		Long: `Make this machine a server or a client of a cluster, as the invitation says.

A new server must run already, as the package's service does, and have no volumes.
'firn up --join TOKEN' starts one and joins at once. A failed join can be repeated.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return joinAsClient(cmd.Context(), r, func(ctx context.Context) (locate.Enrolled, error) {
					limit, _ := cmd.Flags().GetDuration("timeout") // r.Flags has added it
					return r.Search.JoinBySecret(ctx, by, limit, r.Warn)
				})
			} else if len(by.Peers) > 0 || by.Name != "" {
				return block.Errorf(block.Invalid, "an invitation has its own server and name: leave out --peers and --name")
			}
			t, err := enroll.ParseToken(args[0])
			if err != nil {
				return err
			}
			if t.Role != enroll.RoleServer {
				return joinAsClient(cmd.Context(), r,
					func(ctx context.Context) (locate.Enrolled, error) { return r.Search.Join(ctx, t) })
			} else if err := r.Search.MayServe(t); err != nil {
				return err
			}
			r := r.Local()
			if _, err := r.API().Servers.ListServers(cmd.Context(),
				&api.ListServersRequest{ProfileOnly: true}); errors.Is(err, block.Unavailable) {
				return block.Wrap(block.Unavailable, err,
					"to join, this machine needs a server: run `firn up --join TOKEN`, or first `systemctl start firn`")
			}
			req.Token = t.Text()
			s, err := call(cmd.Context(), r, "joining the cluster", r.API().Servers.Join, req)
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), r.API().Timeout())
			defer cancel()
			if err := r.Waiting(ctx, "starting as "+s.Name, func(ctx context.Context) error {
				s, err = r.API().AwaitServer(ctx, s.Name,
					func(s *api.Server) bool { return s.State == api.ServerUp && s.Etcd != "" })
				return err
			}); err != nil {
				return err
			}
			warnOfAddress(ctx, r, s.Address)
			warnOfLinks(ctx, r)
			return printServer(r, s, "is a member of the cluster; `firn health` says whether volumes need more replicas")
		},
	}
	r.Flags(cmd)
	cmd.Flags().StringVar(&req.Address, "address", "", AddressHelp)
	cmd.Flags().StringSliceVar(&by.Peers, "peers", nil, "instead of TOKEN: become a client of the servers with these --peers")
	cmd.Flags().StringVar(&by.SecretFile, "secret-file", "", "with --peers: `FILE` with the join secret of a controller or node")
	cmd.Flags().StringVar(&by.Name, "name", "", "with --peers: the node's name in grants (default: its host name)")
	term.FlagOnly(cmd, "secret-file") // the setting of that name is a CHAP secret
	return cmd
}

func warnOfAddress(ctx context.Context, r *term.Remote, server string) {
	if err := address.Doubt(ctx, enroll.Address(server).Host()); err != nil {
		r.Warn(err.Error())
	}
}

// warnOfLinks names the poor links of a server that has joined. The join itself refuses only broken ones.
func warnOfLinks(ctx context.Context, r *term.Remote) {
	list, _ := r.API().Servers.ListServers(ctx, &api.ListServersRequest{}) // `firn health` names them, too
	for _, s := range list.GetServers() {
		if s.Self || s.State != api.ServerUp {
			continue
		}
		if found := netprobe.Confirm(ctx, s.Address); found.Fault != "" && ctx.Err() == nil {
			r.Warn(fmt.Sprintf("from this machine to %s, %s: %s", s.Name, found, found.Fault.Remedy()))
		}
	}
}

func printServer(r *term.Remote, s *api.Server, what string) error {
	return r.Print(JSON(s), func(w io.Writer) { fmt.Fprintf(w, "%s (%s) %s\n", s.Name, s.Host, what) })
}

// Leave returns `firn leave`.
func Leave(r *term.Remote) *cobra.Command {
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "leave", Short: "Take this machine out of the cluster; a server first moves its data", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if was, err := leaveAsClient(cmd.Context(), r, consent); was || err != nil {
				return err
			}
			ctx, servers := cmd.Context(), r.API().Servers
			s, err := call(ctx, r, "asking the cluster", servers.DrainServer, &api.DrainServerRequest{DryRun: true})
			if err != nil {
				return err
			}
			if err := r.Confirm(ctx, consent, term.Question{Text: s.Name +
				" moves its replicas to the other servers, leaves the cluster for good, and stops."}); err != nil {
				return err
			}
			if _, err := await.Drain(ctx, r.API(), r, &api.DrainServerRequest{}, true); err != nil {
				return err
			}
			if s, err = call(ctx, r, "leaving", servers.RemoveServer, &api.RemoveServerRequest{}); err != nil {
				return err
			}
			return printServer(r, s, "has left the cluster, and stops")
		},
	}
	r.Flags(cmd)
	consent.Register(cmd)
	return cmd
}

// Server returns `firn server` with its subcommands.
func Server(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "server", Short: "List, empty and remove whole servers"}
	r.Flags(cmd)
	cmd.AddCommand(serverDrain(r), serverRm(r), &cobra.Command{
		Use: "ls", Short: "List the servers; also while etcd is away", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			list, err := call(cmd.Context(), r, "asking the servers", r.API().Servers.ListServers,
				&api.ListServersRequest{})
			if err != nil {
				return err
			}
			return r.Print(List[*api.Server](list.Servers), func(w io.Writer) { writeServers(w, list.Servers) })
		},
	}, &cobra.Command{
		Use: "can-stop [SERVER]", Short: "Say whether this server may be stopped now; exit code 5 if not",
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := call(cmd.Context(), r, "asking the cluster", r.API().Servers.CanStop,
				&api.CanStopRequest{Name: strings.Join(args, "")})
			if err != nil {
				return err
			}
			return printServer(r, s, "may be stopped now")
		},
	})
	return cmd
}

func writeServers(w io.Writer, all []*api.Server) {
	fmt.Fprintln(w, "SERVER\tHOST\tADDRESS\tSTATE\tETCD\tREPLICAS\tVERSION")
	for _, s := range all {
		name, state, replicas := s.Name, s.State, "?"
		if s.Self {
			name += " *"
		}
		if s.Draining {
			state += ", draining"
		}
		if s.Replicas != nil {
			replicas = fmt.Sprint(*s.Replicas)
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", name, s.Host, textfmt.OrDash(s.Address), state,
			textfmt.OrDash(s.Etcd), replicas, textfmt.OrDash(s.Version))
	}
}

// oneServer refuses an empty name, which the API takes for the server that answers.
func oneServer(cmd *cobra.Command, args []string) error {
	if len(args) == 1 && args[0] == "" {
		return block.Errorf(block.Invalid, "the name of the server is empty")
	}
	return cobra.ExactArgs(1)(cmd, args)
}

func serverDrain(r *term.Remote) *cobra.Command {
	req := &api.DrainServerRequest{}
	var noWait bool
	cmd := &cobra.Command{
		Use: "drain SERVER", Short: "Move all replicas of a server to the others", Args: oneServer,
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			s, err := await.Drain(cmd.Context(), r.API(), r, req, !noWait && !req.Undo && !req.DryRun)
			switch {
			case err != nil:
				return err
			case req.DryRun:
				return printServer(r, s, fmt.Sprintf("can be drained; replicas to move: %d", s.GetReplicas()))
			case req.Undo:
				return printServer(r, s, "keeps its replicas and takes new ones")
			case s.GetReplicas() > 0:
				return printServer(r, s, "is being drained; `firn job ls` shows how far it is")
			}
			return printServer(r, s, "is empty; `firn server rm "+s.Name+"` removes it")
		},
	}
	cmd.Flags().BoolVar(&req.Undo, "undo", false, "keep what is still there, and take replicas again")
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "only show what would move, or why it cannot")
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "return at once")
	return cmd
}

func serverRm(r *term.Remote) *cobra.Command {
	req := &api.RemoveServerRequest{DryRun: true}
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm SERVER", Short: "Remove a server that is dead or empty, for good", Args: oneServer,
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			s, err := call(cmd.Context(), r, "asking the cluster", r.API().Servers.RemoveServer, req)
			if err != nil {
				return err
			}
			q := term.Question{Always: len(s.LostVolumes) > 0, Items: s.LostVolumes,
				Text: fmt.Sprintf("%s (%s) is removed for good, and its data is never used again.", s.Name, s.Host)}
			if q.Always {
				q.Word, q.Text = s.Name, q.Text+" These volumes lose data, or their majority:"
			}
			if err := r.Confirm(cmd.Context(), consent, q); err != nil {
				return err
			}
			req.Name, req.DryRun = fmt.Sprint(s.Nodes[0]), false
			if s, err = call(cmd.Context(), r, "removing the server", r.API().Servers.RemoveServer, req); err != nil {
				return err
			}
			return printServer(r, s, "is removed; `firn invite` and `firn join` add another")
		},
	}
	cmd.Flags().BoolVar(&req.Force, "force", false, "also if volumes lose data for good")
	consent.Register(cmd)
	return cmd
}
