// Command firn is block storage for Linux hosts and virtual machines. It can run as a storage node,
// as a gateway that serves volumes over NBD and iSCSI, or as both in one process (`firn up`). It is
// also the command-line tool for them.
//
// Only this package knows the concrete types of all parts of Firn. It reads flags and
// configuration, opens the parts in order, and closes them in reverse.
package main

import (
	"cmp"
	"context"
	"errors"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/ask"
	"firn.io/firn/cmd/firn/attach"
	"firn.io/firn/cmd/firn/backup"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/cmd/firn/csi"
	"firn.io/firn/cmd/firn/doctor"
	"firn.io/firn/cmd/firn/files"
	"firn.io/firn/cmd/firn/image"
	"firn.io/firn/cmd/firn/role"
	"firn.io/firn/internal/block"
)

func main() {
	if serves(newRoot(console.System(), os.LookupEnv), os.Args[1:]) {
		role.AllowSlack()
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	// After the first signal, the next one ends the process at once.
	context.AfterFunc(ctx, stop)
	os.Exit(run(ctx, console.System(), os.LookupEnv, os.Args[1:]))
}

// serves reports whether args start a process that carries I/O.
func serves(root *cobra.Command, args []string) bool {
	cmd, _, err := root.Find(args)
	return err == nil && slices.Contains(
		[]string{"firn up", "firn node", "firn gateway", "firn fs serve", "firn fs mount"}, cmd.CommandPath())
}

// run is the whole program. main and the tests call it.
func run(ctx context.Context, c *console.Console, lookup func(string) (string, bool), args []string) int {
	root := newRoot(c, lookup)
	root.SetArgs(args)
	root.SetOut(c.Out)
	root.SetErr(c.Err)
	err := root.ExecuteContext(ctx)
	if err == nil {
		return 0
	}
	c.Complain(err)
	return console.ExitCode(err)
}

func newRoot(c *console.Console, lookup func(string) (string, bool)) *cobra.Command {
	root := &cobra.Command{
		Use:   "firn",
		Short: "Replicated block volumes over NBD and iSCSI",
		Long: `Firn gives Linux hosts and virtual machines replicated block volumes over NBD
and iSCSI.

Start with:  firn up --volume demo=10G

Every flag can also come from the environment (FIRN_NBD for --nbd) or from the
file of --config, a YAML map of flag names.`,
		Version:       version(),
		SilenceUsage:  true,
		SilenceErrors: true,
		PersistentPreRunE: func(cmd *cobra.Command, args []string) error {
			return console.Configure(cmd, lookup)
		},
	}
	root.PersistentFlags().String("config", "", "read flags from this YAML file")
	root.PersistentFlags().BoolVar(&c.JSON, "json", false, "print JSON")
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if meant := meantFlag(cmd, err); meant != "" {
			return block.Errorf(block.Invalid, "%s; --%s may be meant, `%s --help` lists all",
				console.Human(err), meant, cmd.CommandPath())
		}
		return block.Errorf(block.Invalid, "%s; see `%s --help`", console.Human(err), cmd.CommandPath())
	})
	remote := &console.Remote{Console: c}
	volume := ask.Volume(remote)
	volume.AddCommand(image.Import(remote))
	root.AddCommand(
		newUp(c), newNode(c, remote), newGateway(c),
		volume, ask.Trash(remote), ask.Snapshot(remote), ask.Disk(remote), ask.ISCSI(remote),
		backup.Command(remote), backup.Restore(remote),
		attach.Command(c), attach.Detach(remote), csi.Command(remote, version()),
		ask.Status(remote), ask.Health(remote), ask.Top(remote), newDoctor(remote), ask.Tier(remote),
		ask.Cache(remote), objectCommand(c), versionCommand(c),
		files.Command(remote), exitCodes(), manualCommand(),
	)
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	console.Spell(root)
	usageIsInvalid(root)
	helpIsOfCommands(root)
	completeNames(root, remote, lookup)
	return root
}

func newDoctor(r *console.Remote) *cobra.Command {
	return doctor.Command(r, doctor.Options{Version: version(), HTTP: defaultHTTP,
		RoomBytes: newEtcdBytes + newNodeBytes,
		Folder: func(flag string) (string, error) {
			d, err := parseDisk(flag)
			return d.Dir, err
		}})
}

// alsoCalled lists names that other programs use for Firn's commands.
var alsoCalled = map[string][]string{
	"attach": {"mount", "map", "connect"},
	"create": {"add", "new", "make"},
	"doctor": {"check", "diagnose"},
	"detach": {"umount", "unmount", "unmap", "disconnect"},
	"ls":     {"list"},
	"rename": {"mv", "move"},
	"resize": {"grow", "extend", "expand", "shrink"},
	"rm":     {"remove", "delete", "del", "destroy"},
	"show":   {"info", "get"},
	"status": {"info", "ps"},
	"up":     {"start", "run", "serve"},
	"top":    {"iostat", "perf"},
	"volume": {"create", "ls", "list", "rm", "resize"},
}

// unknownCommand returns an error that suggests the command that was probably meant, if there is
// one.
func unknownCommand(cmd *cobra.Command, name string) error {
	cmd.SuggestionsMinimumDistance = 1
	if meant := cmd.SuggestionsFor(name); len(meant) == 1 {
		return block.Errorf(block.Invalid, "unknown command %q; `%s %s` may be meant, `%s --help` lists all", name,
			cmd.CommandPath(), meant[0], cmd.CommandPath())
	}
	for _, elsewhere := range cmd.Root().Commands() {
		if elsewhere.Name() == name {
			return block.Errorf(block.Invalid, "unknown command %q; `%s` may be meant", name, elsewhere.CommandPath())
		}
	}
	return block.Errorf(block.Invalid, "unknown command %q; see `%s --help`", name, cmd.CommandPath())
}

// meantFlag returns the flag that was probably meant instead of an unknown one: a flag whose name begins the
// same way, or a long flag that was typed with a single dash.
func meantFlag(cmd *cobra.Command, err error) string {
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) {
		return ""
	}
	typed, _, _ := strings.Cut(cmp.Or(unknown.GetSpecifiedShortnames(), unknown.GetSpecifiedName()), "=")
	var meant []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if len(typed) > 2 && (strings.HasPrefix(f.Name, typed) || strings.HasPrefix(typed, f.Name)) {
			meant = append(meant, f.Name)
		}
	})
	if len(meant) != 1 {
		return ""
	}
	return meant[0]
}

// usageIsInvalid gives errors about arguments the kind Invalid, including those of commands that
// only have subcommands.
func usageIsInvalid(cmd *cobra.Command) {
	cmd.SuggestFor = alsoCalled[cmd.Name()]
	if cmd.HasSubCommands() && cmd.RunE == nil {
		cmd.Args = cobra.ArbitraryArgs
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				return unknownCommand(cmd, args[0])
			}
			return cmd.Help()
		}
	} else if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			if err := check(cmd, args); err != nil {
				return block.Errorf(block.Invalid, "%s; usage: %s", console.Human(err), cmd.UseLine())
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
