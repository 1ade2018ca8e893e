// Package cli implements the commands that only call a gateway's API. It formats the answers as
// text and as JSON. Fields of the JSON may be added, but never renamed.
package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

func volumeNotes(v *api.Volume) string {
	var out []string
	if v.ReadOnly {
		out = append(out, "read-only")
	}
	if v.Standby != nil {
		out = append(out, "standby", v.Standby.Lag())
	}
	if v.Template {
		out = append(out, "template")
	}
	if v.Unfinished {
		out = append(out, "unfinished")
	}
	if v.RevertingTo != "" {
		out = append(out, "being reverted to "+v.RevertingTo)
	}
	if v.State != "ready" {
		out = append(out, v.State)
	}
	if p := v.BackupPolicy; p.GetDamage()+p.GetUpkeepError() != "" {
		out = append(out, "backup upkeep failed")
	}
	if v.KeptBy != "" {
		out = append(out, "not given back by "+v.KeptBy)
	}
	if len(v.ExclusiveTo) > 0 {
		out = append(out, "exclusive to "+strings.Join(v.ExclusiveTo, " and "))
	}
	if note := replicaNote(v); note != "" {
		out = append(out, note)
	}
	if v.QuotaBytes > 0 {
		out = append(out, "quota "+units.FormatSize(v.QuotaBytes))
	}
	out = append(out, settings.Limits(v)...)
	if v.RestoringFrom != "" {
		out = append(out, "restoring")
	}
	if v.Parent != "" {
		out = append(out, "clone of "+meta.DescribeParent(v.Parent))
	}
	if v.Snapshots > 0 {
		out = append(out, fmt.Sprintf("%d %s", v.Snapshots, textfmt.Plural(int(v.Snapshots), "snapshot")))
	}
	for _, b := range v.Backups {
		if b.State != api.BackupOK {
			out = append(out, "backup "+b.State)
		}
	}
	return textfmt.OrDash(strings.Join(out, ","))
}

func writeVolumes(w io.Writer, vs []*api.Volume) {
	fmt.Fprintln(w, "NAME\tSIZE\tUSED\tSNAPSHOTS\tCOLD\tREPLICAS\tATTACHED TO\tCLIENTS HERE\tNOTES")
	for _, v := range vs {
		replicas := "-"
		if v.Replicas > 0 {
			replicas = fmt.Sprint(v.Replicas)
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%d\t%s\n", v.Name, units.FormatSize(v.SizeBytes),
			sizeOrDash(v.UsedBytes), sizeOrDash(v.SnapshotBytes), sizeOrDash(v.ColdBytes), replicas,
			textfmt.OrDash(v.AttachedTo), v.Clients, volumeNotes(v))
	}
}

// Volume returns `firn volume` with its subcommands.
func Volume(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "volume", Short: "Create, show, change and remove volumes"}
	r.Flags(cmd)
	cmd.AddCommand(volumeFollow(r), volumePromote(r), volumeDemote(r), volumeForgetStandbys(r))
	cmd.AddCommand(volumeCreate(r), volumeClone(r), volumeFlatten(r),
		volumeBackup(r), volumeDefault(r), volumeLs(r), volumeShow(r), volumeSet(r),
		volumeResize(r), volumeRevert(r), volumeRename(r), volumeRm(r), volumeRelease(r), volumeAdmit(r))
	return cmd
}

// done prints the result of a change to one volume.
func done(r *term.Remote, v *api.Volume, format string, args ...any) error {
	return r.Print(JSON(v), func(w io.Writer) { fmt.Fprintf(w, format+"\n", args...) })
}

// OneReplica returns a note that a new volume has a single replica. It is for users who have
// several nodes, and did not ask for one replica.
func OneReplica(volume string) string {
	return fmt.Sprintf("firn: volume %s has 1 replica, and is lost with its disk; volumes made on 3 nodes or more have 3", volume)
}

// nameAndSize checks the arguments NAME SIZE. SIZE may be two words, such as 10 GB.
func nameAndSize(cmd *cobra.Command, args []string) error {
	if len(args) == 3 {
		if _, err := units.ParseSize(strings.TrimPrefix(args[1], "+") + " " + args[2]); err == nil {
			return nil
		}
	}
	return cobra.ExactArgs(2)(cmd, args)
}

// Creation holds the flags of a new volume, except its name and size.
type Creation struct {
	replicas, blockSize uint32
	quota, tier         string
	iops, bandwidth     string
}

// Register adds the flags to cmd.
func (c *Creation) Register(cmd *cobra.Command) {
	cmd.Flags().Uint32Var(&c.replicas, "replicas", 0, "copies of the data: 1, 3 or 5 (default min(3, nodes))")
	cmd.Flags().Uint32Var(&c.blockSize, "block-size", 512, "logical block in bytes: 512 or 4096")
	cmd.Flags().StringVar(&c.quota, "quota", "none", "most that one copy of its data may take on the disks, as `SIZE`")
	cmd.Flags().StringVar(&c.iops, "iops", "none", "most reads and writes a second, as a `NUMBER`")
	cmd.Flags().StringVar(&c.bandwidth, "bandwidth", "none", "most bytes read and written a second, as `SIZE`")
	cmd.Flags().StringVar(&c.tier, "tier", "default",
		"move data not written for this `TIME` to the object store: 30d, never or default (--tier-after)")
	term.IgnoreSetting(cmd, "tier", `^$|[:/]`) // for a server, FIRN_TIER is the URL of the object store
}

// Request returns the request for a volume. Its errors are of kind Invalid.
func (c *Creation) Request(cmd *cobra.Command, name string, bytes int64) (*api.CreateVolumeRequest, error) {
	if cmd.Flags().Changed("replicas") && c.replicas == 0 {
		return nil, block.Errorf(block.Invalid, "--replicas 0: use 1, 3 or 5")
	}
	limit, err := settings.ParseQuota(c.quota)
	if err != nil {
		return nil, err
	}
	after, err := settings.ParseTier(c.tier)
	if err != nil {
		return nil, err
	}
	iops, err := settings.ParseIOPS(c.iops)
	if err != nil {
		return nil, err
	}
	bandwidth, err := settings.ParseBandwidth(c.bandwidth)
	if err != nil {
		return nil, err
	}
	return &api.CreateVolumeRequest{Name: name, SizeBytes: bytes, Replicas: c.replicas, BlockSize: c.blockSize,
		QuotaBytes: limit, TierAfterSeconds: after, IopsLimit: iops, BandwidthLimit: bandwidth}, nil
}

// Create creates a volume, and tells the user if I/O to it has to wait. The result "single" is true if the volume
// has only one replica, although there are several nodes and the user did not ask for a single replica.
func Create(ctx context.Context, r *term.Remote,
	req *api.CreateVolumeRequest) (v *api.Volume, single bool, err error) {
	err = r.Waiting(ctx, "creating "+req.Name, func(ctx context.Context) (err error) {
		v, single, err = r.API().CreateVolume(ctx, req)
		return err
	})
	if err != nil {
		return nil, false, err
	}
	if v.Waits != "" {
		fmt.Fprintf(r.Err,
			"firn: volume %s is there, but reads and writes wait: %s. They resume by themselves once that is repaired\n",
			v.Name, v.Waits)
	}
	return v, single, nil
}

func volumeCreate(r *term.Remote) *cobra.Command {
	var flags Creation
	var ifMissing bool
	cmd := &cobra.Command{
		Use: "create NAME SIZE", Short: "Create a volume", Args: nameAndSize,
		Long: `Create a volume, and return when it can be attached.

` + units.SizeHelp,
		Example: "  firn volume create db 100G --replicas 3",
		RunE: func(cmd *cobra.Command, args []string) error {
			bytes, err := units.ParseSize(strings.Join(args[1:], " "))
			if _, bad := units.ParseSize(args[0]); err != nil && bad == nil {
				return block.Errorf(block.Invalid, "the name comes first: firn volume create NAME SIZE")
			}
			if err != nil {
				return err
			}
			req, err := flags.Request(cmd, args[0], bytes)
			if err != nil {
				return err
			}
			v, single, err := Create(cmd.Context(), r, req)
			if ifMissing && errors.Is(err, block.Exists) {
				return volumeKept(cmd.Context(), r, args[0], bytes)
			}
			if err != nil {
				return err
			}
			if single {
				fmt.Fprintln(r.Err, OneReplica(v.Name))
			}
			return done(r, v, "created %s, %s, %d %s", v.Name, units.FormatSize(v.SizeBytes), v.Replicas,
				textfmt.Plural(int(v.Replicas), "replica"))
		},
	}
	flags.Register(cmd)
	cmd.Flags().BoolVar(&ifMissing, "if-missing", false, "if the volume exists, leave it as it is and succeed")
	return cmd
}

// volumeKept tells the user that the volume already existed. bytes is the requested size.
func volumeKept(ctx context.Context, r *term.Remote, name string, bytes int64) error {
	v, err := lookUp(ctx, r, name)
	if err != nil {
		return err
	}
	if v.SizeBytes != bytes {
		fmt.Fprintf(r.Err, "firn: volume %s is there with %s and keeps that; `firn volume resize` changes it\n",
			name, units.FormatSize(v.SizeBytes))
	}
	return done(r, v, "%s is there, %s, %d %s", v.Name, units.FormatSize(v.SizeBytes), v.Replicas,
		textfmt.Plural(int(v.Replicas), "replica"))
}

func volumeLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the volumes", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			answer, err := call(cmd.Context(), r, "listing volumes", r.API().Admin.ListVolumes,
				&api.ListVolumesRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(answer.Volumes), func(w io.Writer) { writeVolumes(w, answer.Volumes) })
		},
	}
}

func volumeShow(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show everything about a volume", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			answer, err := lookUp(cmd.Context(), r, args[0])
			if err != nil {
				return err
			}
			return r.Print(JSON(answer), func(w io.Writer) { writeVolume(w, answer) })
		},
	}
}

func writeVolume(w io.Writer, v *api.Volume) {
	quota := "-"
	if v.QuotaBytes > 0 {
		quota = units.FormatSize(v.QuotaBytes)
	}
	fmt.Fprintf(w,
		"name\t%s\nid\t%s\nsize\t%s (%d bytes)\nused\t%s\nquota\t%s\ncold\t%s\ntier\t%s\nblock size\t%d\nreplicas\t%d\nread-only\t%s\nstate\t%s\n",
		v.Name, v.Id, units.FormatSize(v.SizeBytes), v.SizeBytes, sizeOrDash(v.UsedBytes), quota,
		sizeOrDash(v.ColdBytes), spellTier(v.TierAfterSeconds), v.BlockSize, v.Replicas, textfmt.OnOff(v.ReadOnly),
		v.State)
	if limits := settings.Limits(v); limits != nil {
		fmt.Fprintf(w, "limits\t%s\n", strings.Join(limits, " "))
	}
	if note := replicaNote(v); note != "" {
		fmt.Fprintf(w, "its groups\t%s\n", note)
	}
	if v.Schedule != "" {
		fmt.Fprintf(w, "snapshots\t%d, which alone hold %s of the used space; schedule %s\n", v.Snapshots,
			sizeOrDash(v.SnapshotBytes), v.Schedule)
	}
	if v.RestoringFrom != "" {
		fmt.Fprintf(w, "restoring from\t%s\n", v.RestoringFrom)
	}
	if v.SnapshotsNeed != "" {
		fmt.Fprintf(w, "snapshots need\t%s\n", v.SnapshotsNeed)
	}
	if v.Parent != "" {
		fmt.Fprintf(w, "clone of\t%s\n", v.Parent)
	}
	if v.Closed {
		fmt.Fprintln(w, "closed\tit has no automatic iSCSI target, and neither have its copies")
	}
	if v.Template {
		fmt.Fprintf(w, "template\t`firn volume clone %s NAME` makes a writable copy\n", v.Name)
	}
	if v.RevertingTo != "" {
		fmt.Fprintf(w, "being reverted\tunusable until `firn volume revert %s` has finished\n", v.RevertingTo)
	}
	if p := v.BackupPolicy; p != nil {
		fmt.Fprintf(w, "backup policy\t%s\nbackup upkeep\t%s\n", settings.Policy(p), settings.Upkeep(p))
	}
	for _, b := range v.Backups {
		writeBackup(w, b)
	}
	writeSites(w, v)
	if v.Waits != "" {
		fmt.Fprintf(w, "waits\t%s\n", v.Waits)
	}
	if v.KeptBy != "" {
		fmt.Fprintf(w, "not given back by\t%s\n", v.KeptBy)
	}
	fmt.Fprintf(w, "attached to\t%s\nclients here\t%d\nepoch\t%d\ngeneration\t%d\ngroups\t%s\n",
		textfmt.OrDash(v.AttachedTo), v.Clients, v.Epoch, v.Generation, strings.Trim(fmt.Sprint(v.Groups), "[]"))
}

func writeBackup(w io.Writer, b *api.VolumeBackup) {
	last := "none"
	if b.Taken != 0 {
		last = time.Unix(b.Taken, 0).Format("2006-01-02 15:04")
	}
	fmt.Fprintf(w, "last backup\t%s in %s", last, cmp.Or(b.Store, "an object store"))
	if b.Lost != "" {
		fmt.Fprintf(w, ", but it is %s there", b.Lost)
	}
	if b.State != api.BackupOK && (b.Lost == "" || b.Failed != 0) {
		fmt.Fprintf(w, "; next one: %s", b.State)
	}
	if b.Running {
		fmt.Fprint(w, "; one is running")
	}
	fmt.Fprintln(w)
}

func volumeResize(r *term.Remote) *cobra.Command {
	var shrink, force bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "resize NAME SIZE|+SIZE", Short: "Grow a volume, or shrink it with --shrink", Args: nameAndSize,
		Long: `Grow a volume to SIZE, or by +SIZE; shrink it with --shrink. Devices of 'firn attach'
grow with it, iSCSI initiators are notified, and other NBD clients see the new size
when they reconnect. A volume with clients is shrunk only with --force.

` + units.SizeHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			more, grow := strings.CutPrefix(strings.Join(args[1:], " "), "+")
			bytes, err := units.ParseSize(more)
			if err != nil {
				return err
			}
			if grow && shrink {
				return block.Errorf(block.Invalid,
					"+%s grows the volume, --shrink makes it smaller: give the new size itself", more)
			}
			v, err := lookUp(cmd.Context(), r, args[0])
			if err != nil {
				return err
			}
			if grow {
				// If two commands grow the volume at the same time, one of them may have no effect.
				// The race can never shrink the volume.
				if bytes += v.SizeBytes; bytes < 0 {
					return block.Errorf(block.Invalid, "+%s: no volume is so large", more)
				}
			}
			if shrink && bytes > 0 && bytes < v.SizeBytes {
				err := r.Confirm(cmd.Context(), consent, term.Question{Word: v.Name, Text: fmt.Sprintf(
					"This shrinks volume %s from %s to %s. The data in its last %s is lost for good, and a file system that reaches there is damaged.",
					v.Name, units.FormatSize(v.SizeBytes), units.FormatSize(bytes),
					units.FormatSize(v.SizeBytes-bytes))})
				if err != nil {
					return err
				}
			}
			v, err = callByID(cmd.Context(), r, "resizing "+v.Name, r.API().Admin.ResizeVolume, v,
				func(name string) *api.ResizeVolumeRequest {
					return &api.ResizeVolumeRequest{Name: name, SizeBytes: bytes, Shrink: shrink, Force: force}
				})
			if grow && errors.Is(err, client.ErrOutcomeUnknown) {
				return block.Errorf(block.KindOf(err),
					"%v; the volume may still grow. To try again without growing it twice, run `firn volume resize %s %d`",
					err, args[0], bytes)
			}
			if err != nil {
				return err
			}
			return done(r, v, "%s is %s now", v.Name, units.FormatSize(v.SizeBytes))
		},
	}
	cmd.Flags().BoolVar(&shrink, "shrink", false, "allow a smaller size; the data beyond it is lost")
	cmd.Flags().BoolVar(&force, "force", false, "shrink even while clients are connected")
	term.FlagOnly(cmd, "shrink", "force")
	consent.Register(cmd)
	return cmd
}

func volumeRename(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "rename NAME NEW-NAME", Short: "Give a volume another name", Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := call(cmd.Context(), r, "renaming "+args[0], r.API().Admin.RenameVolume,
				&api.RenameVolumeRequest{Name: args[0], NewName: args[1]})
			if err != nil {
				return err
			}
			if v.Clients > 0 {
				fmt.Fprintf(r.Err, "firn: warning: clients that reconnect as %[1]s, such as QEMU, will not find this volume, and get any other that you call %[1]s; devices of `firn attach` stay\n",
					args[0])
			}
			return done(r, v, "%s is called %s now", args[0], v.Name)
		},
	}
}
