// Package backup implements `firn backup` and `firn restore`, which keep volumes in an object store
// and bring them back.
package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/cmd/firn/image"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

const urlHelp = `URL is file:///DIR or s3://BUCKET/PREFIX?endpoint=https://HOST:PORT, as for --tier. Keys
for S3 come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
~/.aws/credentials.`

// Command returns `firn backup` with its subcommands.
func Command(r *console.Remote) *cobra.Command {
	j := job{Remote: r, every: period{console.Never}}
	all := false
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
With --all and without VOLUME, back up all volumes, one after the other.

` + urlHelp + `

The snapshot of the last backup stays until the next one is done, and tells that one
what has changed. An interrupted backup resumes if you repeat the command within 19
hours. --timeout bounds single requests, not the whole command.`,
		Example: "  firn backup vm1 's3://bucket/backups?endpoint=https://s3.example:9000'\n  firn backup ls file:///mnt/backups",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			if len(args) > 1 && swapped(args[len(args)-1], args[0]) {
				return block.Errorf(block.Invalid, "the volume comes first: firn backup VOLUME URL")
			}
			s, err := openStore(r, args[len(args)-1])
			if err != nil {
				return err
			}
			if j.store, j.url = s, s.String(); all {
				return j.all(cmd.Context())
			}
			m, err := j.run(cmd.Context(), args[0])
			r.Progress("")
			if err != nil {
				return err
			}
			return r.Print(view(m), func(w io.Writer) { done(w, m) })
		},
	}
	r.Flags(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "back up all volumes")
	cmd.Flags().Var(&j.every, "every",
		"how often you make one, as `TIME` such as 1d: firn health warns when the next one is late by half of that")
	cmd.Flags().BoolVar(&j.full, "full", false, "store everything again, for when older backups are damaged")
	console.FlagOnly(cmd, "all", "full")
	j.reach.Register(cmd)
	cmd.AddCommand(list(r), verify(r), prune(r), remove(r), dismiss(r))
	return cmd
}

// frugal makes the garbage collector run earlier. Buffers for whole objects are allocated and dropped all the
// time, so the process would otherwise take twice the memory.
func frugal() { debug.SetGCPercent(30) }

func done(w io.Writer, m *store.Manifest) {
	fmt.Fprintf(w, "backed up %s, %s, of which %s were stored now", m.Name, console.FormatSize(m.SizeBytes),
		console.FormatSize(m.StoredBytes))
	if m.ReusedBytes > 0 {
		fmt.Fprintf(w, ", and %s before the interruption", console.FormatSize(m.ReusedBytes))
	}
	fmt.Fprintln(w)
}

// job makes backups.
type job struct {
	*console.Remote
	store *store.Store
	// url is the object store's URL as it was before the first request. The store's own URL may change if that
	// request reveals that the bucket is in another region.
	url   string
	reach image.Reach
	full  bool
	// every is how often the volume is backed up.
	every period
}

// period is the time between two backups, as the value of a flag.
type period struct{ console.Age }

// Set implements pflag.Value.
func (p *period) Set(text string) error {
	if p.Age.Set(text) != nil {
		return block.Errorf(block.Invalid, "%q is no time between two backups: write it as 12h, 1d or 1w, or never",
			text)
	}
	return nil
}

// snapshotPrefix, followed by a backup's UUID, is the name of that backup's snapshot.
const snapshotPrefix = "backup-"

func (j *job) snapshots(ctx context.Context, what string,
	fn func(context.Context, clusterpb.SnapshotsClient) error) error {
	return j.Dial(ctx, what, func(ctx context.Context, conn *grpc.ClientConn) error {
		return fn(ctx, clusterpb.NewSnapshotsClient(conn))
	})
}

// all backs up all volumes. If one fails, it continues with the others.
func (j *job) all(ctx context.Context) error {
	var there *clusterpb.ListVolumesResponse
	err := j.Call(ctx, "listing volumes", func(ctx context.Context, api clusterpb.AdminClient) (err error) {
		there, err = api.ListVolumes(ctx, &clusterpb.ListVolumesRequest{})
		return err
	})
	if err != nil {
		return err
	}
	views, failed, kind := []backupView{}, 0, block.Internal
	for _, v := range there.Volumes {
		// Skip volumes that are still being created, imported or restored: they have no data of their own.
		if v.State != "ready" || strings.HasSuffix(v.Name, image.PartEnd) {
			continue
		}
		m, err := j.run(ctx, v.Name)
		j.Progress("")
		if ctx.Err() != nil {
			return err
		}
		if err != nil {
			failed++
			kind = block.KindOf(err)
			fmt.Fprintf(j.Err, "firn: %s is not backed up: %v\n", v.Name, err)
			continue
		}
		if views = append(views, view(m)); !j.JSON {
			done(j.Out, m)
		}
	}
	if j.JSON {
		err = j.Print(views, nil)
	}
	if failed > 0 {
		err = block.Errorf(kind, "%d of %d volumes are not backed up: repair that, and repeat the command", failed,
			failed+len(views))
	}
	return err
}

// run backs up a volume.
func (j *job) run(ctx context.Context, name string) (*store.Manifest, error) {
	m, err := j.describe(ctx, name)
	if err != nil {
		return nil, err
	}
	return m, j.reported(ctx, m, func() error { return j.attempt(ctx, m) })
}

// attempt makes the backup that m describes, and tidies up.
func (j *job) attempt(ctx context.Context, m *store.Manifest) error {
	there, err := j.list(ctx, m.Name)
	if err != nil {
		return err
	}
	base, older, err := j.base(ctx, m.Volume, there)
	if err != nil {
		return err
	}
	if err := j.store.Begin(ctx, m.Volume, m.ID, base); err != nil {
		return err
	}
	if err := j.write(ctx, m, base, older); err != nil {
		if ctx.Err() != nil {
			err = block.Errorf(block.Canceled, "interrupted, and no backup was made: repeat the command to resume")
		}
		// The snapshot is useless without the backup, and nobody else reads it.
		if left := j.remove(context.WithoutCancel(ctx), m.Name, m.ID, true); left != nil {
			err = block.Errorf(block.KindOf(err), "%v. Its snapshot is left, so remove that, too: `firn snapshot rm %s@%s%s`",
				err, m.Name, snapshotPrefix, m.ID)
		}
		j.abandon(ctx, m)
		return err
	}
	if err := j.tidy(ctx, m); err != nil {
		fmt.Fprintf(j.Err, "firn: the backup is complete, but a snapshot of an older one is left, until the next backup: %v\n",
			err)
	}
	return nil
}

// abandonTime limits the cleanup after a failed backup.
const abandonTime = 10 * time.Second

// abandon records in the object store that a backup has failed. It then removes the snapshot of the backup that the
// failed one built on, if newer backups have superseded it meanwhile. If abandon fails, later backups remove that
// snapshot, but they wait for a day if the failure was not recorded.
func (j *job) abandon(ctx context.Context, m *store.Manifest) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abandonTime)
	defer cancel()
	if j.store.Abandon(ctx, m.Volume, m.ID) == nil {
		_ = j.tidy(ctx, m)
	}
}

// list returns the snapshots of a volume.
func (j *job) list(ctx context.Context, volume string) ([]*clusterpb.Snapshot, error) {
	var there *clusterpb.ListSnapshotsResponse
	err := j.snapshots(ctx, "listing snapshots", func(ctx context.Context, api clusterpb.SnapshotsClient) (err error) {
		there, err = api.ListSnapshots(ctx, &clusterpb.ListSnapshotsRequest{Volume: volume})
		return err
	})
	return there.GetSnapshots(), err
}

// describe returns the manifest of a new backup, without the fields that come from its snapshot.
func (j *job) describe(ctx context.Context, name string) (*store.Manifest, error) {
	m := &store.Manifest{ID: block.NewUUID()}
	var v *clusterpb.Volume
	var status *clusterpb.StatusResponse
	err := j.Call(ctx, "asking for "+name, func(ctx context.Context, api clusterpb.AdminClient) (err error) {
		if v, err = api.ShowVolume(ctx, &clusterpb.ShowVolumeRequest{Name: name}); err == nil {
			status, err = api.Status(ctx, &clusterpb.StatusRequest{})
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	m.Name = v.Name
	m.Settings = store.Settings{BlockSize: v.BlockSize, Replicas: v.Replicas, ReadOnly: v.ReadOnly,
		QuotaBytes: v.QuotaBytes, TierAfterSeconds: v.TierAfterSeconds, Snapshots: v.Schedule, Closed: v.Closed}
	return m, errors.Join(m.Volume.UnmarshalText([]byte(v.Id)), m.Cluster.UnmarshalText([]byte(status.ClusterId)))
}

// base returns the backup that a new one builds on, and the full name of that backup's snapshot. The name
// is empty if the snapshot is gone.
func (j *job) base(ctx context.Context, v block.VolumeID, there []*clusterpb.Snapshot) (newest *store.Manifest,
	older string, err error) {
	all, err := j.store.Backups(ctx, v)
	if err == nil && len(all) > 0 {
		// Backups are ordered by their snapshot's time in whole seconds, so wait for the next second.
		err = store.Pause(ctx, min(time.Second, time.Until(all[len(all)-1].Taken.Add(time.Second))))
	}
	if err != nil || j.full {
		return nil, "", err
	}
	for _, e := range slices.Backward(all) {
		i := slices.IndexFunc(there, func(s *clusterpb.Snapshot) bool {
			return s.State == "ready" && s.Name == snapshotPrefix+e.ID.String()
		})
		if i < 0 && newest != nil {
			continue
		}
		m, err := j.store.Manifest(ctx, e)
		if errors.Is(err, block.Corrupt) || errors.Is(err, block.NotFound) {
			fmt.Fprintf(j.Err, "firn: the backup of %s is damaged, and this one does without it: %v\n",
				e.Taken.Local().Format(time.DateTime), err)
			continue
		}
		if err != nil {
			return nil, "", err
		}
		if i >= 0 && there[i].Id == m.Snapshot.String() {
			return m, there[i].Volume + "@" + there[i].Name, nil
		}
		if newest == nil {
			newest = m
		}
	}
	if newest != nil {
		fmt.Fprintln(j.Err,
			"firn: the snapshot of the last backup is gone, so all data are read and compared with that backup")
	}
	return newest, "", nil
}

// due returns when the next backup becomes overdue, in seconds since 1970, or 0 if it never does.
func (j *job) due(now time.Time) int64 {
	if j.every.Age == console.Never {
		return 0
	}
	return now.Add(time.Duration(j.every.Age) / 2 * 3).Unix()
}

// Only one snapshot of a volume can be taken at a time. A backup makes a limited number of attempts (turns)
// to take its snapshot, and waits for turnPause between them.
const (
	turns     = 30
	turnPause = 500 * time.Millisecond
)

// inTurn calls take, and retries while the volume is busy with another snapshot or a change of settings.
func inTurn(ctx context.Context, pause func(context.Context, time.Duration) error, take func() error) error {
	for n := 1; ; n++ {
		err := take()
		if !errors.Is(err, block.Busy) || n == turns || pause(ctx, turnPause) != nil {
			return err
		}
	}
}

// write takes the snapshot, and stores it.
func (j *job) write(ctx context.Context, m, base *store.Manifest, older string) error {
	name := m.Name + "@" + snapshotPrefix + m.ID.String()
	var taken *clusterpb.Snapshot
	err := inTurn(ctx, store.Pause, func() error {
		return j.snapshots(ctx, "taking "+name, func(ctx context.Context, api clusterpb.SnapshotsClient) (err error) {
			taken, err = api.CreateSnapshot(ctx, &clusterpb.CreateSnapshotRequest{Name: name, Due: j.due(time.Now())})
			return err
		})
	})
	if err != nil {
		return err
	}
	m.SizeBytes, m.Taken = taken.SizeBytes, time.Unix(taken.Created, 0).UTC()
	if err := m.Snapshot.UnmarshalText([]byte(taken.Id)); err != nil {
		return err
	}
	conn, err := j.reach.Dial(ctx, j.Remote, name)
	if err != nil {
		return err
	}
	defer conn.Abort()
	d := &disk{Export: image.Export{Conn: conn}, job: j, older: older, newer: name}
	return j.store.Write(ctx, m, base, d, image.Progress(j.Remote, m.Name))
}

// tidy removes snapshots that were taken for backups to this store and are no longer needed. It fetches a
// fresh list of snapshots, since other backups may have ended meanwhile.
func (j *job) tidy(ctx context.Context, m *store.Manifest) error {
	there, err := j.list(ctx, m.Name)
	if err != nil {
		return err
	}
	var held []store.ID
	for _, s := range there {
		var id store.ID
		text, ok := strings.CutPrefix(s.Name, snapshotPrefix)
		if ok && s.State == "ready" && id.UnmarshalText([]byte(text)) == nil {
			held = append(held, id)
		}
	}
	done, silent, err := j.store.Superseded(ctx, m.Volume, held)
	if err != nil {
		return err
	}
	// The backups in the list "silent" are recorded as running, and should be reading their snapshots by now. Try
	// to remove those snapshots. Without force, that succeeds only if nobody is reading the snapshot, which means
	// that its backup was killed.
	left := slices.DeleteFunc(slices.Clone(held), func(id store.ID) bool {
		return slices.Contains(silent, id) && j.remove(ctx, m.Name, id, false) == nil
	})
	if len(left) < len(held) {
		done, _, err = j.store.Superseded(ctx, m.Volume, left)
	}
	for _, id := range done {
		err = errors.Join(err, j.remove(ctx, m.Name, id, false))
	}
	return err
}

// remove removes the snapshot of a backup, if it exists. force cuts off whoever reads it.
func (j *job) remove(ctx context.Context, volume string, id store.ID, force bool) error {
	name := volume + "@" + snapshotPrefix + id.String()
	err := j.snapshots(ctx, "removing "+name, func(ctx context.Context, api clusterpb.SnapshotsClient) error {
		_, err := api.RemoveSnapshots(ctx, &clusterpb.RemoveSnapshotsRequest{Names: []string{name}, Force: force})
		return err
	})
	if errors.Is(err, block.NotFound) {
		return nil
	}
	return err
}

// disk is a snapshot that is backed up.
type disk struct {
	image.Export
	*job
	older, newer string
	// page is the last response of DiffSnapshots. It begins at the offset in d.from.
	page *clusterpb.DiffSnapshotsResponse
	from int64
}

// Data implements store.Disk.
func (d *disk) Data(ctx context.Context, from, to int64, each func(from, to int64)) error {
	for from < to {
		begin, end, err := d.Next(ctx, from, to)
		if err != nil {
			return err
		}
		if begin < end {
			each(begin, end)
		}
		from = end
	}
	return nil
}

// Changes implements store.Disk.
func (d *disk) Changes(ctx context.Context, from, to int64, each func(from, to int64)) error {
	if d.older == "" {
		return block.Errorf(block.NotFound, "the snapshot of the last backup is gone")
	}
	for from < to {
		if d.page == nil || from < d.from || from >= d.page.Next {
			err := d.snapshots(ctx, "comparing "+d.older+" with "+d.newer,
				func(ctx context.Context, api clusterpb.SnapshotsClient) (err error) {
					d.page, err = api.DiffSnapshots(ctx,
						&clusterpb.DiffSnapshotsRequest{Older: d.older, Newer: d.newer, From: from})
					return err
				})
			if err != nil {
				return err
			}
			if d.from = from; d.page.Next <= from {
				return block.Errorf(block.Internal, "the gateway does not say what has changed from %d on", from)
			}
		}
		for _, c := range d.page.Changes {
			if c.Offset < to && c.Offset+c.Length > from {
				each(c.Offset, c.Offset+c.Length)
			}
		}
		from = d.page.Next
	}
	return nil
}

// swapped reports whether the arguments for a URL and a volume were given the wrong way round.
func swapped(address, volume string) bool {
	return !strings.Contains(address, "://") && strings.Contains(volume, "://")
}
