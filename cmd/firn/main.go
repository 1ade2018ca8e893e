// Command firn is block storage for Linux hosts and virtual machines. It can run as a storage node,
// as a gateway that serves volumes over NBD and iSCSI, or as both in one process (`firn up`). It is
// also the command-line tool for them.
//
// The packages below cmd hold only flags, help and output. The work is done by server, host and client.
package main

import (
	"context"
	"os"
	"os/signal"
	"slices"
	"syscall"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/configfile"
	"firn.io/firn/internal/daemon"
)

func main() {
	if serves(newRoot(term.System(), os.LookupEnv), os.Args[1:]) {
		daemon.AllowSlack()
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	// After the first signal, the next one ends the process at once.
	context.AfterFunc(ctx, stop)
	os.Exit(run(ctx, term.System(), os.LookupEnv, os.Args[1:]))
}

// serves reports whether args start a process that carries I/O.
func serves(root *cobra.Command, args []string) bool {
	cmd, _, err := root.Find(args)
	return err == nil && slices.Contains(
		[]string{"firn up", "firn node", "firn gateway", "firn fs serve", "firn fs mount"}, cmd.CommandPath())
}

// run is the whole program. main and the tests call it.
func run(ctx context.Context, c *term.Console, lookup func(string) (string, bool), args []string) int {
	c.Guard()
	defer c.Close()
	root := newRoot(c, lookup)
	root.SetArgs(configfile.PlainURLs(args))
	root.SetOut(c.Out)
	root.SetErr(c.Err)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return 0
	}
	c.Complain(withHint(cmd, err))
	return api.ExitCode(err)
}

func newRoot(c *term.Console, lookup func(string) (string, bool)) *cobra.Command {
	remote := &term.Remote{Console: c}
	root := &cobra.Command{
		Use:   "firn",
		Short: "Replicated block volumes over NBD and iSCSI",
		Long: `Firn gives Linux hosts and virtual machines replicated block volumes over NBD
and iSCSI.

Start with:  firn up --volume demo=10G

Settings can also come from the environment (FIRN_NBD for --nbd) or from the
file of --config, a YAML map of flag names. Flags that give consent or choose
what a command does, such as --force and --yes, count only on the command line.`,
		Version:       version(),
		SilenceUsage:  true,
		SilenceErrors: true,
		PersistentPreRunE: func(cmd *cobra.Command, args []string) error {
			defer remote.Locate(cmd.Context(), cmd.Flags())
			return term.Configure(cmd, lookup)
		},
	}
	root.PersistentFlags().String("config", "", "read flags from this YAML file")
	root.PersistentFlags().BoolVar(&c.JSON, "json", false, "print JSON")
	root.SetFlagErrorFunc(flagError)
	volume := cli.Volume(remote)
	volume.AddCommand(cli.VolumeImport(remote))
	root.AddCommand(
		newUp(c), newNode(c, remote), newGateway(c, remote),
		volume, cli.Trash(remote), cli.Snapshot(remote), newDisk(remote), cli.ISCSI(remote),
		cli.Invite(remote), cli.Join(remote), cli.Leave(remote), cli.Server(remote), cli.Rescue(remote),
		cli.Access(remote), cli.Token(remote), cli.Login(remote), cli.Logout(remote), cli.Console(remote),
		cli.WithStoreNames(remote, cli.Backup(remote)), cli.WithStoreNames(remote, cli.Restore(remote)),
		cli.Notify(remote),
		cli.Store(remote), cli.Quota(remote), cli.Audit(remote), storeKeyCommand(c),
		cli.Attach(c), cli.Detach(remote), cli.CSI(remote, version()),
		cli.Status(remote), cli.Health(remote), cli.Top(remote), newDoctor(remote), cli.Tier(remote),
		cli.Cache(remote), cli.Job(remote), objectCommand(c), versionCommand(c),
		cli.FS(remote), exitCodes(), manualCommand(),
	)
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	addAliases(root)
	groupCommands(root)
	term.Spell(root)
	onlySettingsAreConfigured(root)
	usageIsInvalid(root)
	helpIsOfCommands(root)
	completeNames(root, remote, lookup)
	return root
}

// usageIsInvalid gives errors about arguments the kind Invalid, including those of commands that
// only have subcommands.
func usageIsInvalid(cmd *cobra.Command) {
	if cmd.HasSubCommands() && cmd.RunE == nil {
		cmd.Args, cmd.Annotations = cobra.ArbitraryArgs, map[string]string{groupOnly: "true"}
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				return unknownCommand(cmd, args[0])
			}
			return cmd.Help()
		}
	} else if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			if err := check(cmd, args); err != nil {
				return block.Errorf(block.Invalid, "%s; usage: %s", term.Human(err), cmd.UseLine())
			}
			return nil
		}
	}
	for _, sub := range cmd.Commands() {
		usageIsInvalid(sub)
	}
}

// helpIsOfCommands makes `firn help NAME` fail if there is no command NAME.
func helpIsOfCommands(root *cobra.Command) {
	help, _, _ := root.Find([]string{"help"})
	show := help.Run
	help.Run, help.RunE = nil, func(cmd *cobra.Command, args []string) error {
		if found, left, _ := root.Find(args); len(left) > 0 {
			return unknownCommand(found, left[0])
		}
		show(cmd, args)
		return nil
	}
}

// exitCodes returns the help topic on exit codes.
func exitCodes() *cobra.Command {
	return &cobra.Command{
		Use:   "exit-codes",
		Short: "What the exit status means",
		Long: `  0   done
  1   an error of another kind; for health: the cluster is not healthy
  2   the command line is invalid
  3   there is no such volume, target, account or session
  4   the name is taken
  5   in use: an attached volume, a locked folder, a taken port
  6   no answer: no gateway, no etcd, or no majority
  7   no space
  8   read-only
  9   out of range
 10   a newer owner took the volume
 11   damaged data
 12   not allowed
 13   not supported
130   interrupted`,
	}
}
