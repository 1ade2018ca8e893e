package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cmd/firn/ask"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/cmd/firn/image"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// restoring holds the flags of `firn restore`.
type restoring struct {
	*console.Remote
	at, name, file string
	image.Filling
}

// Restore returns `firn restore`.
func Restore(r *console.Remote) *cobra.Command {
	f := restoring{Remote: r, Filling: image.Filling{What: "restore"}}
	cmd := &cobra.Command{
		Use: "restore URL VOLUME", Short: "Make a volume from a backup", Args: cobra.ExactArgs(2),
		Long: `Make a new volume from a backup: the newest one, or the newest by the date of --at. Any
cluster will do, also an empty one. With --to, write a raw disk image instead, which
needs no cluster.

` + urlHelp + `

VOLUME is its name when the backup was made, or its UUID. The new volume is called
NAME.part until all data are durable, and then NAME. If the restore is interrupted,
repeat the command with --resume: it continues with NAME.part, and writes only blocks
that differ. An existing volume or file is never overwritten.`,
		Example: "  firn restore s3://bucket/backups vm1\n  firn restore s3://bucket/backups vm1 --at '2026-12-24 03:00' --name vm1-old\n  firn restore file:///mnt/backups vm1 --to vm1.raw",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			return f.run(cmd.Context(), args[0], args[1])
		},
	}
	r.Flags(cmd)
	cmd.Flags().StringVar(&f.at, "at", "", "take the newest backup by that `DATE`, in local time: 2026-12-24 or '2026-12-24 03:00'")
	cmd.Flags().StringVar(&f.name, "name", "", "name of the new volume (default: that in the backup)")
	cmd.Flags().StringVar(&f.file, "to", "", "write a raw disk image to this `FILE` instead")
	f.Register(cmd)
	console.FlagOnly(cmd, "at", "name", "to")
	return cmd
}

// until returns the last second of the day or minute that date names, or the named second itself. For an
// empty date it returns a time in the far future.
func until(date string, zone *time.Location) (time.Time, error) {
	if date == "" {
		return time.Unix(1<<40, 0), nil
	}
	for layout, length := range map[string]time.Duration{
		time.DateOnly: 0, minutes: time.Minute, "2006-01-02T15:04": time.Minute,
		time.DateTime: time.Second, "2006-01-02T15:04:05": time.Second, time.RFC3339: time.Second,
	} {
		if at, err := time.ParseInLocation(layout, date, zone); err == nil {
			if layout == time.DateOnly { // a day has 23 or 25 hours when the clocks change
				length = at.AddDate(0, 0, 1).Sub(at)
			}
			return at.Add(length - time.Second), nil
		}
	}
	return time.Time{}, block.Errorf(block.Invalid, "--at %q is no date: write it as 2026-12-24 or '2026-12-24 03:00'", date)
}

func (f *restoring) run(ctx context.Context, address, volume string) error {
	by, err := until(f.at, time.Local)
	if err != nil {
		return err
	}
	if f.file != "" && f.name != "" {
		return block.Errorf(block.Invalid, "--to writes a file, and --name names a volume: give one of them")
	}
	if swapped(address, volume) {
		return block.Errorf(block.Invalid, "the URL comes first: firn restore URL VOLUME")
	}
	s, err := store.Open(address, time.Now)
	if err != nil {
		return err
	}
	var m *store.Manifest
	err = f.Waiting(ctx, "looking for the backup", func(ctx context.Context) (err error) {
		m, err = s.Find(ctx, volume, by)
		return err
	})
	if err != nil {
		return err
	}
	from := s.Open(ctx, m)
	defer from.Close()
	taken := m.Taken.Local().Format(minutes)
	if f.file != "" {
		written, err := image.ToFile(ctx, f.Remote, from, f.file, f.Resume)
		if err != nil {
			return err
		}
		return f.Print(view(m), func(w io.Writer) {
			fmt.Fprintf(w, "restored %s of %s to %s: %s, of which %s were written\n", m.Name, taken, f.file,
				console.FormatSize(m.SizeBytes), console.FormatSize(written))
		})
	}
	name := m.Name
	if f.name != "" {
		name = f.name
	}
	if err := f.Check(name); err != nil {
		return err
	}
	req := &clusterpb.CreateVolumeRequest{Name: name, SizeBytes: m.SizeBytes, BlockSize: m.Settings.BlockSize,
		TierAfterSeconds: m.Settings.TierAfterSeconds}
	req.Origin = &clusterpb.Origin{VolumeId: m.Volume.String(), Closed: m.Settings.Closed}
	if req.Replicas, err = f.replicas(ctx, m); err != nil {
		return err
	}
	v, written, err := f.Run(ctx, f.Remote, from, req)
	if err != nil {
		return err
	}
	if v, err = f.settle(ctx, v, m.Settings); err != nil {
		return block.Errorf(block.KindOf(err),
			"volume %s is restored, but not all of its settings (`firn volume set`): %v", name, err)
	}
	return f.Print(ask.JSON(v), func(w io.Writer) {
		fmt.Fprintf(w, "restored %s of %s: %s, of which %s were written, %d %s\n", v.Name, taken,
			console.FormatSize(v.SizeBytes), console.FormatSize(written), v.Replicas,
			console.Plural(int(v.Replicas), "replica"))
	})
}

// replicas returns the new volume's replica count: the original's, or 0 for the cluster's default if there
// are too few nodes.
func (f *restoring) replicas(ctx context.Context, m *store.Manifest) (uint32, error) {
	var nodes *clusterpb.ListNodesResponse
	err := f.Call(ctx, "listing nodes", func(ctx context.Context, api clusterpb.AdminClient) (err error) {
		nodes, err = api.ListNodes(ctx, &clusterpb.ListNodesRequest{})
		return err
	})
	if err != nil {
		return 0, err
	}
	if len(nodes.Nodes) < int(m.Settings.Replicas) {
		return 0, nil
	}
	return m.Settings.Replicas, nil
}

// settle applies the settings that would have interfered with writing the data: snapshot schedule, quota
// and read-only.
func (f *restoring) settle(ctx context.Context, v *clusterpb.Volume, s store.Settings) (*clusterpb.Volume, error) {
	var wrong error
	if s.Snapshots != "" && s.Snapshots != "none" {
		j := job{Remote: f.Remote}
		wrong = j.snapshots(ctx, "setting the schedule",
			func(ctx context.Context, api clusterpb.SnapshotsClient) error {
				_, err := api.SetSchedule(ctx, &clusterpb.SetScheduleRequest{Volume: v.Name, Schedule: s.Snapshots})
				return err
			})
	}
	if s.QuotaBytes == 0 && !s.ReadOnly {
		return v, wrong
	}
	err := f.Call(ctx, "setting the quota", func(ctx context.Context, api clusterpb.AdminClient) (err error) {
		v, err = api.SetVolume(ctx, &clusterpb.SetVolumeRequest{Name: v.Name, QuotaBytes: &s.QuotaBytes,
			ReadOnly: &s.ReadOnly})
		return err
	})
	return v, errors.Join(wrong, err)
}
