package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

// restoring holds the flags of `firn restore`.
type restoring struct {
	*console.Remote
	at, asOf, name, file string
	replicas             uint32
	salvage              bool
	image.Filling
}

// Restore returns `firn restore`.
func Restore(r *console.Remote) *cobra.Command {
	f := restoring{Remote: r, Filling: image.Filling{What: "restore"}}
	cmd := &cobra.Command{
		Use: "restore URL VOLUME", Short: "Make a volume from a backup", Args: cobra.ExactArgs(2),
		Long: `Make a new volume from a backup: the newest one, or the newest by the date of --at. Any
cluster will do, also an empty one. With --to, write a raw disk image instead, which
needs no cluster; --to - writes it to standard output.

` + urlHelp + `

VOLUME is its name when the backup was made, its UUID, or a backup's id. The new one is
NAME.part until all data are durable, and then NAME. If the restore is interrupted,
repeat the command with --resume: it continues with NAME.part, and writes only blocks
that differ. An existing volume or file is never overwritten.

With --salvage, a damaged backup is restored as far as possible. What is lost reads as
zeros; those ranges are listed, and the exit status is 11.`,
		Example: "  firn restore s3://bucket/backups vm1\n  firn restore s3://bucket/backups vm1 --at '2026-12-24 03:00' --name vm1-old\n  firn restore file:///mnt/backups vm1 --to vm1.raw",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			if err := f.check(cmd); err != nil {
				return err
			}
			return f.run(cmd.Context(), args[0], args[1])
		},
	}
	r.Flags(cmd)
	cmd.Flags().StringVar(&f.at, "at", "", "take the newest backup by that `DATE`, such as 2026-12-24 or '2026-12-24 03:00', or the one with that id")
	cmd.Flags().StringVar(&f.asOf, "as-of", "", "read a bucket with versioning as it was at that `DATE`")
	cmd.Flags().Uint32Var(&f.replicas, "replicas", 0, "copies of the data: 1, 3 or 5 (default: as in the backup)")
	cmd.Flags().BoolVar(&f.salvage, "salvage", false, "go past lost and damaged objects, and list the holes")
	cmd.Flags().StringVar(&f.name, "name", "", "name of the new volume (default: that in the backup)")
	cmd.Flags().StringVar(&f.file, "to", "", "write a raw disk image to this `FILE` instead; - is standard output")
	cli.FillFlags(cmd, &f.Filling)
	console.FlagOnly(cmd, "at", "as-of", "name", "to", "replicas", "salvage")
	return cmd
}

// toPipe is the value of --to for standard output.
const toPipe = "-"

// check returns an error if the flags do not go together.
func (f *restoring) check(cmd *cobra.Command) error {
	given := cmd.Flags().Changed
	switch {
	case given("to") && f.file == "":
		return block.Errorf(block.Invalid, "--to needs the name of a file, or - for standard output")
	case f.file != "" && f.name != "":
		return block.Errorf(block.Invalid, "--to writes a file, and --name names a volume: give one of them")
	case f.file != "" && given("replicas"):
		return block.Errorf(block.Invalid, "--to writes a file, and --replicas is for a volume: give one of them")
	case given("replicas") && f.replicas != 1 && f.replicas != 3 && f.replicas != 5:
		return block.Errorf(block.Invalid, "--replicas %d: use 1, 3 or 5", f.replicas)
	case f.file == toPipe && f.Resume:
		return block.Errorf(block.Invalid, "standard output cannot be resumed: leave --resume out, or name a file")
	case f.file == toPipe && console.IsTerminal(os.Stdout):
		return block.Errorf(block.Invalid, "standard output is a terminal: pipe the image to a program, or name a file")
	}
	return image.CheckFileName(f.file)
}

// isID reports whether text can be a backup's id, whole or short.
func isID(text string) bool {
	const short = 8
	return len(text) >= short && strings.Trim(strings.ToLower(text[:short]), "0123456789abcdef") == "" &&
		strings.Trim(strings.ToLower(text), "0123456789abcdef-") == ""
}

// find returns the backup of a volume that --at names.
func (f *restoring) find(ctx context.Context, s *store.Store, volume string) (*store.Manifest, error) {
	by, err := until(f.at, time.Local)
	if err == nil {
		return s.Find(ctx, volume, by)
	}
	if !isID(f.at) {
		return nil, block.Wrap(block.Invalid, err, "--at")
	}
	all, err := s.Select(ctx, volume)
	if err != nil {
		return nil, err
	}
	found := slices.DeleteFunc(slices.Concat(all...), func(e store.Entry) bool { return !e.Is(f.at) })
	if len(found) != 1 {
		return nil, block.Errorf(block.NotFound,
			"%d backups of %s have an id that begins with %s: `firn backup ls` shows the ids; a date is written as 2026-12-24",
			len(found), volume, f.at)
	}
	return s.Find(ctx, found[0].ID.String(), found[0].Taken)
}

func (f *restoring) run(ctx context.Context, address, volume string) error {
	if swapped(address, volume) {
		return block.Errorf(block.Invalid, "the URL comes first: firn restore URL VOLUME")
	}
	s, err := openStore(f.Remote, address)
	if err != nil {
		return err
	}
	if f.asOf != "" {
		then, err := until(f.asOf, time.Local)
		if err == nil {
			err = s.AsOf(then)
		}
		if err != nil {
			return block.Wrap(block.Invalid, err, "--as-of")
		}
	}
	var m *store.Manifest
	k := askAnyCluster(ctx, f.Remote, s)
	err = f.Waiting(ctx, "looking for the backup", func(ctx context.Context) (err error) {
		m, err = f.find(ctx, s, volume)
		return err
	})
	if f.asOf == "" && (err == nil || errors.Is(err, block.NotFound)) { // the past says nothing about losses
		k.warnOfLoss(ctx, volume, m)
	}
	if err != nil {
		return err
	}
	for _, warning := range m.Warnings {
		fmt.Fprintln(f.Err, "firn:", warning)
	}
	from := s.Open(ctx, m)
	defer from.Close()
	if f.salvage {
		from.Salvage()
	}
	taken := m.Taken.Local().Format(store.DateFormat)
	if f.file == toPipe {
		if err := image.ToPipe(ctx, f.Remote, from, os.Stdout); err != nil {
			return err
		}
		aside := *f.Console
		aside.Out = f.Err
		return f.conclude(&aside, view(m), fmt.Sprintf("%s of %s to standard output: %s", m.Name, taken,
			units.FormatSize(m.SizeBytes)), from.Holes())
	}
	if f.file != "" {
		written, err := image.ToFile(ctx, f.Remote, from, f.file, f.Resume)
		if err != nil {
			return err
		}
		return f.conclude(f.Console, view(m), fmt.Sprintf("%s of %s to %s: %s, of which %s were written", m.Name, taken,
			f.file, units.FormatSize(m.SizeBytes), units.FormatSize(written)), from.Holes())
	}
	name := m.Name
	if f.name != "" {
		name = f.name
	}
	if err := f.Check(name); err != nil {
		return err
	}
	req := &api.CreateVolumeRequest{Name: name, SizeBytes: m.SizeBytes, BlockSize: m.Settings.BlockSize,
		TierAfterSeconds: m.Settings.TierAfterSeconds}
	req.Origin = &api.Origin{VolumeId: m.Volume.String(), Closed: m.Settings.Closed}
	c, err := f.Client()
	if err != nil {
		return err
	}
	defer c.Close()
	r := image.Remote{Client: c, Reporter: f.Remote}
	if req.Replicas, err = f.replicasFor(ctx, r, m); err != nil {
		return err
	}
	f.Original = m.Volume.String()
	f.Settle = func(ctx context.Context, v *api.Volume) error { return f.settle(ctx, v, m.Settings) }
	made, err := f.Run(ctx, r, from, req)
	if err != nil {
		return err
	}
	v, written := made.Volume, made.Written
	if made.Single {
		fmt.Fprintln(f.Err, cli.OneReplica(name))
	}
	cli.SayClosed(ctx, f.Remote, v)
	return f.conclude(f.Console, cli.JSON(v), fmt.Sprintf("%s of %s: %s, of which %s were written, %d %s",
		v.Name, taken, units.FormatSize(v.SizeBytes), units.FormatSize(written), v.Replicas,
		textfmt.Plural(int(v.Replicas), "replica")), from.Holes())
}

// replicasFor returns the new volume's replica count: that of --replicas, the original's, or 0 for the cluster's
// default if there are too few nodes.
func (f *restoring) replicasFor(ctx context.Context, r image.Remote, m *store.Manifest) (uint32, error) {
	if f.replicas != 0 || f.Resume {
		return f.replicas, nil
	}
	_, nodes, err := image.CountNodes(ctx, r)
	if err != nil || nodes < int(m.Settings.Replicas) {
		return 0, err
	}
	return m.Settings.Replicas, nil
}

// settle applies the settings that would have interfered with writing the data: snapshot schedule, quota
// and read-only. It leaves alone those that v already has.
func (f *restoring) settle(ctx context.Context, v *api.Volume, s store.Settings) error {
	scheduled := func(schedule string) bool { return schedule != "" && schedule != "none" }
	if scheduled(s.Snapshots) && !scheduled(v.Schedule) {
		j := job{Remote: f.Remote}
		err := byID(ctx, f.Remote, v, func(volume string) error {
			return j.snapshots(ctx, "scheduling", func(ctx context.Context, rpc api.SnapshotsClient) error {
				_, err := rpc.SetSchedule(ctx, &api.SetScheduleRequest{Volume: volume, Schedule: s.Snapshots})
				return err
			})
		})
		if err != nil {
			return err
		}
	}
	req := &api.SetVolumeRequest{}
	if s.QuotaBytes != 0 && v.QuotaBytes == 0 {
		req.QuotaBytes = &s.QuotaBytes
	}
	if s.ReadOnly && !v.ReadOnly {
		req.ReadOnly = &s.ReadOnly
	}
	if req.QuotaBytes == nil && req.ReadOnly == nil {
		return nil
	}
	return byID(ctx, f.Remote, v, func(volume string) error {
		return f.Call(ctx, "applying the settings", func(ctx context.Context, rpc api.AdminClient) error {
			req.Name = volume
			_, err := rpc.SetVolume(ctx, req)
			return err
		})
	})
}
