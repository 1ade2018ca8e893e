package cli

import (
	"cmp"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
)

// Notify returns `firn notify` with its subcommands.
func Notify(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "notify", Short: "Get a message when a problem begins and ends"}
	r.Flags(cmd)
	cmd.AddCommand(notifyAdd(r), &cobra.Command{
		Use: "ls", Short: "List the channels, and whether they work", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, err := call(cmd.Context(), r, "listing", r.API().Notify.ListChannels, &api.ListChannelsRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(all.Channels), func(w io.Writer) {
				fmt.Fprintln(w, "NAME\tKIND\tSERVER\tSENDS\tSTATE")
				for _, c := range all.Channels {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", c.Name, c.Kind, c.Server, c.Sends(), c.Condition())
				}
			})
		},
	}, &cobra.Command{
		Use: "test [NAME]", Short: "Send a test message to one channel, or to all", Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			all, err := r.API().TestChannels(cmd.Context(), args...)
			if err != nil {
				return err
			}
			return r.Print(listOf(all), func(w io.Writer) {
				for _, c := range all {
					fmt.Fprintf(w, "%s: %s has accepted a test message\n", c.Name, c.Server)
				}
			})
		},
	}, &cobra.Command{
		Use: "rm NAME", Short: "Forget a channel and its secrets", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return ask(cmd, r, "removing the channel", r.API().Notify.RemoveChannel, &api.ChannelRequest{Name: args[0]},
				func(w io.Writer, c *api.Channel) { fmt.Fprintln(w, "removed", c.Name) })
		},
	})
	return cmd
}

func notifyAdd(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "add NAME URL", Short: "Test and add a webhook, a mail server or a heartbeat", Args: cobra.ExactArgs(2),
		Long: `Send a test message, and add the channel if it is accepted. Of the URL, only the host is
ever shown again. With - as the URL, it is read from standard input.

Mail goes to smtp://HOST (STARTTLS), smtps://HOST (TLS) or smtp+insecure://HOST.`,
		Example: `  firn notify add phone https://ntfy.example.com/storage --kind ntfy --errors-only
  firn notify add ops smtp://mail.example.com --to ops@example.com --user firn
  firn notify add alive https://watch.example.com/ping/KEY --kind heartbeat`,
	}
	req, f := &api.AddChannelRequest{}, cmd.Flags()
	f.StringVar(&req.Kind, "kind", "", "webhook, slack, ntfy, mail or heartbeat (default: as the URL suggests)")
	f.StringSliceVar(&req.To, "to", nil, "`ADDRESS` that gets the mail; may be repeated")
	f.StringVar(&req.From, "from", "", "`ADDRESS` that the mail comes from (default: the first of --to)")
	f.StringVar(&req.User, "user", "", "sign in with this name and a password")
	f.BoolVar(&req.ErrorsOnly, "errors-only", false, "leave out warnings")
	f.BoolVar(&req.NoTest, "no-test", false, "add it without a test message")
	secret := f.String("secret-file", "", "`FILE` with the password or a bearer token; - is standard input")
	ca := f.String("ca", "", "PEM `FILE` with the authority of the server's certificate")
	delay := f.Duration("delay", time.Minute, "how long a problem must last, or be gone, to be reported")
	every := f.Duration("every", time.Minute, "time between heartbeats")
	seconds := func(flag string, value *time.Duration) int64 {
		if !f.Changed(flag) {
			return 0
		}
		return cmp.Or(int64(*value/time.Second), -1) // 0 would mean the default
	}
	term.FlagOnly(cmd, "every", "secret-file") // FIRN_SECRET_FILE is meant for CHAP
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		req.DelaySeconds, req.EverySeconds = seconds("delay", delay), seconds("every", every)
		read := func(path, prompt string) (text string) {
			if path == "-" {
				path = ""
			}
			if err == nil {
				if text, err = term.ReadSecret(path, r.In, r.Err, r.InTerminal, prompt); text == "" && err == nil {
					err = block.Errorf(block.Invalid, "the %s is empty: check its file, or standard input", prompt)
				}
			}
			return text
		}
		if req.Name, req.Url = args[0], args[1]; req.Url == "-" {
			req.Url = read("-", "URL")
		}
		if *secret != "" || req.User != "" {
			req.Secret = read(*secret, "secret")
		}
		if *ca != "" && err == nil {
			req.Authorities, err = textfile.Read(*ca)
		}
		if err != nil {
			return err
		}
		return ask(cmd, r, "adding the channel", r.API().Notify.AddChannel, req,
			func(w io.Writer, c *api.Channel) { fmt.Fprintf(w, "added %s (%s): %s\n", c.Name, c.Kind, c.Sends()) })
	}
	return cmd
}
