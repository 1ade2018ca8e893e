package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/attach"
	"firn.io/firn/host/backup"
	"firn.io/firn/host/browse"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

func backupServe(r *term.Remote, parent *cobra.Command) *cobra.Command {
	var o browse.ServeOptions
	cmd := &cobra.Command{
		Use: "serve URL VOLUME", Short: "Offer a backup over NBD, read-only", Args: cobra.ExactArgs(2),
		Long: `Offer the disk in a backup over NBD until Ctrl-C, and print its address. Only what is read
is fetched. No cluster is needed, and nothing is written to the store.`,
	}
	cmd.Flags().StringVar(&o.Listen, "listen", "127.0.0.1:0", "`HOST:PORT` or unix:PATH; port 0 is any free one")
	cmd.Flags().StringSliceVar(&o.LocalUsers, "local-users", []string{"root"},
		"the users and @groups of this machine that may connect beside you, or all")
	term.FlagOnly(cmd, "listen")
	return readsBackup(cmd, parent, &o.Choice, func([]string) error {
		o.Insecure = r.TLS().Insecure
		return browse.Serve(cmd.Context(), anyCluster(r), o, func(m *store.Manifest, uri string) error {
			return r.Print(struct {
				backupView
				URI string `json:"uri"`
			}{viewBackup(m), uri}, func(w io.Writer) {
				fmt.Fprintf(w, "serving %s of %s at %s\n", m.Name, m.Taken.Local().Format(store.DateFormat), uri)
			})
		})
	})
}

func backupMount(r *term.Remote, parent *cobra.Command) *cobra.Command {
	var o browse.MountOptions
	cmd := &cobra.Command{
		Use: "mount URL VOLUME FOLDER", Short: "Mount the files of a backup, read-only", Args: cobra.ExactArgs(3),
		Long: `Mount the file system in a backup on a new or empty folder, or its partitions as part1,
part2 and so on. Only what is read is fetched. No cluster is needed, and nothing is written
to the store. A background process serves the files until 'umount -R FOLDER'.`,
	}
	cmd.Flags().BoolVar(&o.Raw, "raw", false, "show each partition as a file; changes to it last until the unmount")
	cmd.Flags().BoolVar(&o.Foreground, "foreground", false, "stay in the foreground, and unmount at Ctrl-C")
	cmd.Flags().StringVar(&o.RunDir, "run-dir", attach.DefaultRunDir, "folder for the log of the background process")
	return readsBackup(cmd, parent, &o.Choice, func(args []string) error {
		o.Dir = args[2]
		return browse.Mount(cmd.Context(), anyCluster(r), o, func(m *store.Manifest, v browse.Mounted) error {
			return r.Print(struct {
				backupView
				browse.Mounted
			}{viewBackup(m), v}, func(w io.Writer) {
				fmt.Fprintf(w, "mounted %s of %s; unmount it with: umount -R %s\n", m.Name,
					m.Taken.Local().Format(store.DateFormat), v.Path)
				for _, p := range v.Parts {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", p.Path, units.FormatSize(p.SizeBytes), cmp.Or(p.Type, "unknown"),
						p.Note)
				}
			})
		})
	})
}

// readsBackup completes a command that takes URL and VOLUME first. With only a URL, it does what `firn backup` does
// for a volume that has the command's name, and so it takes those flags, too.
func readsBackup(cmd, parent *cobra.Command, c *backup.Choice, run func(args []string) error) *cobra.Command {
	cmd.Flags().StringVar(&c.At, "at", "", "take the newest backup by that `DATE`, or the one with that id")
	cmd.Flags().StringVar(&c.AsOf, "as-of", "", "read a bucket with versioning as it was at that `DATE`")
	parent.LocalNonPersistentFlags().VisitAll(func(f *pflag.Flag) {
		if hidden := *f; f.Name != "all" {
			hidden.Hidden = true
			cmd.Flags().AddFlag(&hidden)
		}
	})
	count := cmd.Args
	cmd.Args = func(cmd *cobra.Command, args []string) (err error) {
		if len(args) == 1 {
			return nil
		}
		cmd.Flags().Visit(func(f *pflag.Flag) {
			if f.Hidden {
				err = fmt.Errorf("--%s is a flag for making backups; see --help", f.Name)
			}
		})
		return cmp.Or(err, count(cmd, args))
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 1 {
			err := parent.RunE(cmd, []string{cmd.Name(), args[0]})
			if err != nil && !errors.Is(err, block.Canceled) {
				err = fmt.Errorf("backing up the volume %q (to read a backup: firn backup %s): %w",
					cmd.Name(), cmd.Use, err)
			}
			return err
		}
		if swapped(args[0], args[1]) {
			return block.Errorf(block.Invalid, "the URL comes first: firn backup %s", cmd.Use)
		}
		c.Location, c.Volume = storeAt(cmd, args[0]), args[1]
		return run(args)
	}
	return cmd
}
