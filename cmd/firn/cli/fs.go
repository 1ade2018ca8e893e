package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/image"
	"firn.io/firn/host/nfs"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// FS returns `firn fs` with its subcommands.
func FS(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "fs", Short: "Create, serve and mount file systems that many hosts share",
		Long: `A file system is XFS on the volume NAME.fs. One machine serves it over NFS 4.2, and
others stand by to take its place. Any number of hosts mount it.

Between machines, serve and mount also need --tls-cert, --tls-key and --tls-ca, or --insecure.`,
		Example: `  firn fs create home 500G
  firn fs serve home --listen :7420 --gateway gw1:10809,gw2:10809 --api gw1:7400   # on fs1 and fs2
  firn fs mount home /mnt/home --api gw1:7400                                      # on every host`,
	}
	for _, sub := range []*cobra.Command{fsCreate(r), fsLs(r), fsGrow(r), fsRm(r),
		fsServe(r), fsMount(r), fsStatus(r)} {
		r.Flags(sub)
		cmd.AddCommand(sub)
	}
	cmd.AddCommand(fsSweep(), fsUmount(r.Console))
	return cmd
}

// clusterOf returns the access to the admin API that the flags describe.
func clusterOf(r *term.Remote) remote.Cluster {
	connect := func(addr string) (*client.Client, error) {
		if addr == "" {
			return r.Client() // not of a copy, which would read the certificates again
		}
		return r.At(addr).Client()
	}
	found, err := r.Found()
	return remote.Cluster{API: r.Addr(), TLS: r.TLS(), Connect: connect, Search: r.Search, Found: found,
		Unusable: err}.Sticky()
}

// fsView is a file system as --json shows it. Fields may be added, but never renamed.
type fsView struct {
	Name   string         `json:"name"`
	Shown  json.Marshaler `json:"volume"`
	volume *api.Volume
}

func fsViewOf(v *api.Volume) fsView {
	return fsView{nfs.NameOf(v), JSON(v), v}
}

func fsLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the file systems", Args: cobra.NoArgs,
		Long: `List the file systems: the volumes whose names end in .fs. Their contents are not read.
A server refuses a volume that 'firn fs create' has not made, and leaves it as it is.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			views := []fsView{}
			err := r.Waiting(cmd.Context(), "listing file systems", func(ctx context.Context) error {
				all, err := nfs.List(ctx, r.API())
				for _, v := range all {
					views = append(views, fsViewOf(v))
				}
				return err
			})
			if err != nil {
				return err
			}
			return r.Print(views, func(w io.Writer) {
				fmt.Fprintln(w, "NAME\tSIZE\tREPLICAS\tSNAPSHOTS\tLAST SERVER")
				for _, v := range views {
					fmt.Fprintf(w, "%s\t%s\t%d\t%d\t%s\n", v.Name, units.FormatSize(v.volume.SizeBytes),
						v.volume.Replicas, v.volume.Snapshots,
						textfmt.OrDash(textfmt.Printable(strings.Join(v.volume.ExclusiveTo, ","))))
				}
			})
		},
	}
}

func fsGrow(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "resize NAME SIZE", Short: "Grow a file system, also while it is in use", Args: cobra.ExactArgs(2),
		Long: "Grow the volume of a file system. Its server follows within seconds. XFS cannot shrink.\n\n" +
			units.SizeHelp,
		Example: "  firn fs resize home 1T",
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			if err := nfs.CheckName(name); err != nil {
				return err
			}
			bytes, err := units.ParseSize(args[1])
			if err != nil {
				return err
			}
			var v *api.Volume
			err = r.Waiting(cmd.Context(), "growing "+name, func(ctx context.Context) (err error) {
				v, err = nfs.Grow(ctx, r.API(), name, bytes)
				return err
			})
			if err != nil {
				return err
			}
			return r.Print(fsViewOf(v), func(w io.Writer) {
				fmt.Fprintf(w, "%s is %s now; XFS follows within seconds, or when a server next starts\n", v.Name,
					units.FormatSize(bytes))
			})
		},
	}
}

// fsRm returns `firn fs rm`, which is `firn volume rm` but takes the name of a file system.
func fsRm(r *term.Remote) *cobra.Command {
	volume := Volume(r)
	all := volume.Commands()
	cmd := all[slices.IndexFunc(all, func(c *cobra.Command) bool { return c.Name() == "rm" })]
	volume.RemoveCommand(cmd)
	cmd.Use, cmd.Args, cmd.Example = "rm NAME", cobra.ExactArgs(1), ""
	cmd.Short = "Put a file system into the trash, or delete it with --now"
	cmd.Long = `Put the volume of a file system into the trash. 'firn trash restore NAME.fs' brings it back
for a day. Unmount the file system everywhere and stop its servers first.`
	remove := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return nfs.Remove(args[0], func(volume string) error { return remove(cmd, []string{volume}) })
	}
	return cmd
}

func fsCreate(r *term.Remote) *cobra.Command {
	var volume Creation
	o := nfs.CreateOptions{Filling: image.Filling{What: "creation"}}
	cmd := &cobra.Command{
		Use: "create NAME SIZE", Short: "Create a file system", Args: cobra.ExactArgs(2),
		Long: `Create the volume NAME.fs with an empty XFS on it. This needs mkfs.xfs, but not root.
An existing volume is never formatted.

` + units.SizeHelp,
		Example: "  firn fs create home 500G --replicas 3",
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, name := cmd.Context(), args[0]
			if err := o.Check(name); err != nil {
				return err
			}
			bytes, err := units.ParseSize(args[1])
			if err != nil {
				return err
			}
			req, err := volume.Request(cmd, name, bytes)
			if err != nil {
				return err
			}
			made, err := nfs.Create(ctx, cluster(r), req, o)
			if err != nil {
				return err
			}
			v := made.Volume
			if made.Single {
				fmt.Fprintln(r.Err, OneReplica(v.Name))
			}
			if req.QuotaBytes > 0 && req.QuotaBytes < bytes {
				fmt.Fprintf(cmd.ErrOrStderr(), "warning: the quota is below the size. If the volume reaches the quota, "+
					"programs get I/O errors instead of \"No space left on device\". "+
					"To remove the quota, run `firn volume set %s quota=none`\n", v.Name)
			}
			return r.Print(fsViewOf(v), func(w io.Writer) {
				fmt.Fprintf(w, "created %s, %s, %d %s; run `firn fs serve %s` on two machines\n", name,
					units.FormatSize(v.SizeBytes), v.Replicas, textfmt.Plural(int(v.Replicas), "replica"), name)
			})
		},
	}
	volume.Register(cmd)
	FillFlags(cmd, &o.Filling)
	term.ListVar(cmd.Flags(), &o.Schedule, "snapshots", nfs.DefaultSchedule,
		"how many snapshots to keep in the folder "+nfs.SnapshotDir+": hourly, daily, weekly and monthly ones, or none")
	return cmd
}
