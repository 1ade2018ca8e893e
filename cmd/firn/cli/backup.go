package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"runtime/debug"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

const storeHelp = `URL is file:///DIR or s3://BUCKET/PREFIX?endpoint=https://HOST:PORT, as for --tier. Keys
for S3 come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
~/.aws/credentials. A name from 'firn store ls' may stand for its URL.`

// StoreKeyFlag adds --store-key to commands.
func StoreKeyFlag(commands ...*cobra.Command) {
	for _, cmd := range commands {
		cmd.Flags().String("store-key", "", "the object store is encrypted with the key in this `FILE`; see 'firn store-key'")
	}
}

// StoreKey returns the value of --store-key.
func StoreKey(cmd *cobra.Command) string { return cmd.Flag("store-key").Value.String() }

func storeAt(cmd *cobra.Command, url string) backup.Location {
	return backup.Location{URL: url, KeyFile: StoreKey(cmd)}
}

// Backup returns `firn backup` with its subcommands.
func Backup(r *term.Remote) *cobra.Command {
	var o backup.Options
	all, every, bandwidth := false, backupPeriod{units.Never}, ""
	cmd := &cobra.Command{
		Use: "backup VOLUME URL", Short: "Back up volumes to an object store",
		Args: func(cmd *cobra.Command, args []string) error {
			if all {
				return cobra.ExactArgs(1)(cmd, args)
			}
			return cobra.ExactArgs(2)(cmd, args)
		},
		Long: `Take a snapshot of a volume, which may be in use, and store its data. From the second
backup on, only what has changed is stored; still, every backup is complete by itself.
With --all and without VOLUME, back up all volumes, one after the other, and name those
that are left out because they are still being made.

` + storeHelp + `

The snapshot of the last backup stays until the next one is done, and tells that one
what has changed. An interrupted backup resumes if you repeat the command within 19
hours. --timeout bounds single requests, not the whole command.

If the store has none of the backups that the cluster has made there, its disk may not be
mounted, and nothing is stored. --full starts anew there.`,
		Example: "  firn backup vm1 's3://bucket/backups?endpoint=https://s3.example:9000'\n  firn backup ls file:///mnt/backups",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			if len(args) > 1 && swapped(args[len(args)-1], args[0]) {
				return block.Errorf(block.Invalid, "the volume comes first: firn backup VOLUME URL")
			}
			if o.Location = storeAt(cmd, args[len(args)-1]); every.age != units.Never {
				o.Every = time.Duration(every.age)
			}
			var err error
			if o.Bandwidth, err = settings.ParseBandwidth(bandwidth); err != nil {
				return err
			}
			if all {
				return backupAll(cmd.Context(), r, o)
			}
			m, err := backup.Create(cmd.Context(), cluster(r), args[0], o)
			if err != nil {
				return err
			}
			return r.Print(viewBackup(m), func(w io.Writer) { writeBackedUp(w, m) })
		},
	}
	r.Flags(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "back up all volumes")
	cmd.Flags().Var(&every, "every",
		"how often you make one, as `TIME` such as 1d: firn health warns when the next one is late by half of that")
	cmd.Flags().BoolVar(&o.Full, "full", false, "store everything again, also in a store that has lost its backups")
	cmd.Flags().StringVar(&bandwidth, "bandwidth", "none", "most bytes sent to the store a second, as `SIZE`")
	term.FlagOnly(cmd, "all", "full", "bandwidth") // FIRN_BANDWIDTH is the limit of new volumes
	ReachFlags(cmd, &o.Reach)
	cmd.AddCommand(backupLs(r), backupVerify(r), backupPrune(r), backupRm(r))
	cmd.AddCommand(backupServe(r, cmd), backupMount(r, cmd))
	StoreKeyFlag(cmd)
	StoreKeyFlag(cmd.Commands()...)
	cmd.AddCommand(backupDismiss(r))
	return cmd
}

func backupAll(ctx context.Context, r *term.Remote, o backup.Options) error {
	made, err := backup.CreateAll(ctx, cluster(r), o, func(m *store.Manifest) {
		if !r.JSON {
			writeBackedUp(r.Out, m)
		}
	})
	if made == nil || !r.JSON {
		return err
	}
	views := make([]backupView, len(made))
	for i, m := range made {
		views[i] = viewBackup(m)
	}
	return cmp.Or(err, r.Print(views, nil))
}

// cluster returns the gateways that the flags name, for work that runs in the command.
func cluster(r *term.Remote) image.Remote {
	found, _ := r.Found() // the client's calls fail with the reason
	return image.Remote{Client: r.API(), Found: found, Reporter: r}
}

// anyCluster is like cluster, for work that needs none. If the flags are unusable, the result has no client.
func anyCluster(r *term.Remote) image.Remote {
	c, err := r.Client()
	if err == nil {
		_ = c.Close() // it has made no call
		return cluster(r)
	}
	if _, err := r.Found(); err != nil {
		r.Warn(err.Error())
	} else if r.Addr() != api.DefaultAPI {
		backup.WarnUnreachable(r, r.Addr())
	}
	return image.Remote{Reporter: r}
}

// frugal makes the garbage collector run earlier. Buffers for whole objects are allocated and dropped all the
// time, so the process would otherwise take twice the memory.
func frugal() { debug.SetGCPercent(30) }

func writeBackedUp(w io.Writer, m *store.Manifest) {
	fmt.Fprintf(w, "backed up %s, %s, of which %s were stored now", m.Name, units.FormatSize(m.SizeBytes),
		units.FormatSize(m.StoredBytes))
	if m.ReusedBytes > 0 {
		fmt.Fprintf(w, ", and %s before the interruption", units.FormatSize(m.ReusedBytes))
	}
	fmt.Fprintln(w)
}

// backupPeriod is the time between two backups, as the value of a flag.
type backupPeriod struct{ age }

// age can be embedded without hiding the method Age.
type age = units.Age

// Set implements pflag.Value.
func (p *backupPeriod) Set(text string) error {
	if p.age.Set(text) != nil {
		return block.Errorf(block.Invalid, "%q is no time between two backups: write it as 12h, 1d or 1w, or never",
			text)
	}
	return nil
}

// swapped reports whether the arguments for a URL and a volume were given the wrong way round.
func swapped(address, volume string) bool {
	return !strings.Contains(address, "://") && strings.Contains(volume, "://")
}
