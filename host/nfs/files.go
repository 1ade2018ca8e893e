// Package nfs implements `firn fs`: file systems that many hosts share (docs/reference/files.md). The kernel's
// XFS and NFS do the work. This package decides which machine serves, keeps a replaced server from
// answering, and leads each client to the current one.
//
//	NFS client ── relay ── TLS ── front ── nfsd ── XFS ── nbd ── gateway
//	(kernel)                               (kernel)
package nfs

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// volumeEnd is the suffix that turns a file system's name into the name of its volume.
const volumeEnd = meta.FilesEnd

// Command returns `firn fs` with its subcommands.
func Command(r *console.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "fs", Short: "Create, serve and mount file systems that many hosts share",
		Long: `A file system is XFS on the volume NAME.fs. One machine serves it over NFS 4.2, and
others stand by to take its place. Any number of hosts mount it.

Between machines, serve and mount also need --tls-cert, --tls-key and --tls-ca, or --insecure.`,
		Example: `  firn fs create home 500G
  firn fs serve home --listen :7420 --gateway gw1:10809,gw2:10809 --api gw1:7400   # on fs1 and fs2
  firn fs mount home /mnt/home --api gw1:7400                                      # on every host`,
	}
	for _, sub := range []*cobra.Command{createCommand(r), lsCommand(r), growCommand(r), rmCommand(r),
		serveCommand(r), mountCommand(r), statusCommand(r)} {
		r.Flags(sub)
		cmd.AddCommand(sub)
	}
	cmd.AddCommand(sweepCommand(), umountCommand(r.Console))
	return cmd
}

// checkName returns an error if name cannot be that of a file system.
func checkName(name string) error {
	if short, ok := cutVolume(name); ok {
		return block.Errorf(block.Invalid, "%.80s is the name of a volume; its file system is called %.80s",
			name, short)
	}
	if most := meta.MaxVolumeName - len(volumeEnd); len(name) > most {
		return block.Errorf(block.Invalid, "the name of a file system has at most %d characters", most)
	}
	return meta.CheckVolumeName(name)
}

// cutVolume strips volumeEnd from a volume's name, which yields the file system's name. ok is false if the name
// does not consist of a file system's name and that suffix.
func cutVolume(volume string) (name string, ok bool) {
	at := len(volume) - len(volumeEnd)
	if at < 1 || !strings.EqualFold(volume[at:], volumeEnd) {
		return "", false
	}
	return volume[:at], true
}

// noSuch replaces a NotFound error for a volume with one that names the file system. Other errors are returned
// unchanged.
func noSuch(name string, err error) error {
	if err == nil || block.KindOf(err) != block.NotFound {
		return err
	}
	return block.Errorf(block.NotFound,
		"there is no file system %s (no volume %s): `firn fs ls` lists them, and `firn fs create` makes one",
		name, name+volumeEnd)
}

// view is a file system as --json shows it. Fields may be added, but never renamed.
type view struct {
	Name   string         `json:"name"`
	Shown  json.Marshaler `json:"volume"`
	volume *api.Volume
}

func viewOf(v *api.Volume) view {
	name, _ := cutVolume(v.Name)
	return view{name, cli.JSON(v), v}
}

func lsCommand(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the file systems", Args: cobra.NoArgs,
		Long: `List the file systems: the volumes whose names end in .fs. Their contents are not read.
A server refuses a volume that 'firn fs create' has not made, and leaves it as it is.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			views := []view{}
			err := r.Call(cmd.Context(), "listing file systems",
				func(ctx context.Context, rpc api.AdminClient) error {
					answer, err := rpc.ListVolumes(ctx, &api.ListVolumesRequest{})
					for _, v := range answer.GetVolumes() {
						if name, ok := cutVolume(v.Name); ok && checkName(name) == nil {
							views = append(views, viewOf(v))
						}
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

func growCommand(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "grow NAME SIZE", Short: "Grow a file system, also while it is in use", Args: cobra.ExactArgs(2),
		Long: "Grow the volume of a file system. Its server follows within seconds. XFS cannot shrink.\n\n" +
			units.SizeHelp,
		Example: "  firn fs grow home 1T",
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			if err := checkName(name); err != nil {
				return err
			}
			bytes, err := units.ParseSize(args[1])
			if err != nil {
				return err
			}
			var v *api.Volume
			err = r.Call(cmd.Context(), "growing "+name, func(ctx context.Context, rpc api.AdminClient) error {
				v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name + volumeEnd})
				if err == nil && bytes > v.SizeBytes {
					v, err = rpc.ResizeVolume(ctx, &api.ResizeVolumeRequest{Name: v.Name, SizeBytes: bytes})
				}
				return err
			})
			if err != nil {
				return noSuch(name, err)
			}
			if bytes < v.SizeBytes {
				return block.Errorf(block.Invalid,
					"%s has %s, and a file system cannot shrink: create a smaller one, and copy the files",
					name, units.FormatSize(v.SizeBytes))
			}
			return r.Print(viewOf(v), func(w io.Writer) {
				fmt.Fprintf(w, "%s is %s now; XFS follows within seconds, or when a server next starts\n", v.Name,
					units.FormatSize(bytes))
			})
		},
	}
}

// rmCommand returns `firn fs rm`, which is `firn volume rm` but takes the name of a file system.
func rmCommand(r *console.Remote) *cobra.Command {
	volume := cli.Volume(r)
	all := volume.Commands()
	cmd := all[slices.IndexFunc(all, func(c *cobra.Command) bool { return c.Name() == "rm" })]
	volume.RemoveCommand(cmd)
	cmd.Short = "Put a file system into the trash, or delete it with --now"
	cmd.Long = `Put the volume of a file system into the trash. 'firn trash restore NAME.fs' brings it back
for a day. Unmount the file system everywhere and stop its servers first.`
	remove := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := checkName(args[0]); err != nil {
			return err
		}
		err := remove(cmd, []string{args[0] + volumeEnd})
		if errors.Is(err, block.Busy) {
			return block.Errorf(block.Busy, "%v. If %s is served, unmount it everywhere and stop `firn fs serve` first",
				err, args[0])
		}
		return noSuch(args[0], err)
	}
	return cmd
}

// needRoot returns an error unless this process may mount.
func needRoot(command string) error {
	if os.Geteuid() != 0 {
		return block.Errorf(block.Denied, "`firn fs %s` needs root: run it with sudo", command)
	}
	return nil
}

// needModule makes sure that the kernel supports the file system type in kind. It loads the module if necessary.
func needModule(module, kind string) error {
	has := func() bool {
		text, _ := os.ReadFile("/proc/filesystems") // if that fails, so does modprobe
		return slices.Contains(strings.Fields(string(text)), kind)
	}
	if has() {
		return nil
	}
	if out, err := exec.Command("modprobe", module).CombinedOutput(); err != nil && !has() {
		return block.Errorf(block.Unsupported,
			"this kernel has no module %s loaded, and `modprobe %s` failed (%s): install the package with the rest of this kernel's modules, or use another kernel",
			module, module, said(out, err))
	}
	return nil
}

// findProgram returns the path of a program of xfsprogs. The PATH of most users lacks its folder.
func findProgram(name string) (string, error) {
	for _, try := range []string{name, "/usr/sbin/" + name, "/sbin/" + name} {
		if path, err := exec.LookPath(try); err == nil {
			return path, nil
		}
	}
	return "", block.Errorf(block.Unsupported, "%s is not installed: install the package xfsprogs", name)
}

// said returns the first line of a failed program's output, or the text of err if there is no output.
func said(out []byte, err error) string {
	if line, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n"); line != "" {
		return line
	}
	return err.Error()
}

// pause waits for d or until ctx ends. It returns false if ctx has ended.
func pause(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
	return ctx.Err() == nil
}
