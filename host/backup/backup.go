// Package backup implements `firn backup` and `firn restore`, which keep volumes in an object store
// and bring them back.
package backup

import (
	"cmp"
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

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

const urlHelp = `URL is file:///DIR or s3://BUCKET/PREFIX?endpoint=https://HOST:PORT, as for --tier. Keys
for S3 come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
~/.aws/credentials.`

// Command returns `firn backup` with its subcommands.
func Command(r *console.Remote) *cobra.Command {
	j := job{Remote: r, every: period{units.Never}}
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
With --all and without VOLUME, back up all volumes, one after the other, and name those
that are left out because they are still being made.

` + urlHelp + `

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
			s, err := openStore(r, args[len(args)-1])
			if err != nil {
				j.reportURL(cmd.Context(), args[:len(args)-1], err)
				return err
			}
			if j.known, err = askCluster(cmd.Context(), r, s); err != nil {
				return err
			}
			if j.store = s; all {
				return j.all(cmd.Context())
			}
			m, err := j.run(cmd.Context(), args[0], "")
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
	cmd.Flags().BoolVar(&j.full, "full", false, "store everything again, also in a store that has lost its backups")
	console.FlagOnly(cmd, "all", "full")
	cli.ReachFlags(cmd, &j.reach)
	cmd.AddCommand(list(r), verify(r), prune(r), remove(r), dismiss(r))
	return cmd
}

// frugal makes the garbage collector run earlier. Buffers for whole objects are allocated and dropped all the
// time, so the process would otherwise take twice the memory.
func frugal() { debug.SetGCPercent(30) }

func done(w io.Writer, m *store.Manifest) {
	fmt.Fprintf(w, "backed up %s, %s, of which %s were stored now", m.Name, units.FormatSize(m.SizeBytes),
		units.FormatSize(m.StoredBytes))
	if m.ReusedBytes > 0 {
		fmt.Fprintf(w, ", and %s before the interruption", units.FormatSize(m.ReusedBytes))
	}
	fmt.Fprintln(w)
}

// job makes backups.
type job struct {
	*console.Remote
	store *store.Store
	known *known
	reach image.Reach
	full  bool
	// every is how often the volume is backed up.
	every period
}

// period is the time between two backups, as the value of a flag.
type period struct{ units.Age }

// Set implements pflag.Value.
func (p *period) Set(text string) error {
	if p.Age.Set(text) != nil {
		return block.Errorf(block.Invalid, "%q is no time between two backups: write it as 12h, 1d or 1w, or never",
			text)
	}
	return nil
}

func (j *job) snapshots(ctx context.Context, what string,
	fn func(context.Context, api.SnapshotsClient) error) error {
	return j.Dial(ctx, what, func(ctx context.Context, conn *grpc.ClientConn) error {
		return fn(ctx, api.NewSnapshotsClient(conn))
	})
}

// all backs up all volumes. If one fails, it continues with the others.
func (j *job) all(ctx context.Context) error {
	var there *api.ListVolumesResponse
	err := j.Call(ctx, "listing volumes", func(ctx context.Context, rpc api.AdminClient) (err error) {
		there, err = rpc.ListVolumes(ctx, &api.ListVolumesRequest{})
		return err
	})
	if err != nil {
		return err
	}
	var ready []*api.Volume
	for _, v := range there.Volumes {
		switch {
		case v.State != "ready":
			fmt.Fprintf(j.Err, "firn: %s is left out: it is still being created\n", v.Name)
		case v.Unfinished:
			fmt.Fprintf(j.Err, "firn: %s is left out: its import or restore is not finished\n", v.Name)
		default:
			ready = append(ready, v)
			j.announce(ctx, v.Id)
		}
	}
	views, failed, kind := []backupView{}, 0, block.Internal
	for _, v := range ready {
		m, err := j.run(ctx, v.Name, v.Id)
		j.Progress("")
		switch {
		case ctx.Err() != nil:
			return cmp.Or(err, block.Errorf(block.Canceled, "interrupted after %s: repeat the command", v.Name))
		case m == nil && errors.Is(err, block.NotFound):
			fmt.Fprintf(j.Err, "firn: %s is left out: it was removed meanwhile\n", v.Name)
		case err != nil:
			failed++
			kind = block.KindOf(err)
			fmt.Fprintf(j.Err, "firn: %s is not backed up: %v\n", v.Name, err)
		default:
			if views = append(views, view(m)); !j.JSON {
				done(j.Out, m)
			}
		}
	}
	if j.JSON {
		err = j.Print(views, nil)
	}
	switch {
	case failed > 0:
		err = block.Errorf(kind, "%d of %d volumes are not backed up: repair that, and repeat the command", failed,
			failed+len(views))
	case len(views) == 0:
		err = block.Errorf(block.NotFound, "nothing was backed up: the cluster at %s has no finished volume", j.Addr())
	}
	return err
}

// making is the backup of one volume.
type making struct {
	*job
	m *store.Manifest
	// url is what the cluster calls the store.
	url string
	// shadowed is set if the volume's UUID is the name of another volume, and so leads to that one.
	shadowed bool
}

// run backs up the volume with that UUID or, if id is empty, with that name. It returns no manifest if it has not
// found the volume.
func (j *job) run(ctx context.Context, name, id string) (*store.Manifest, error) {
	b, err := j.describe(ctx, name, id)
	if err != nil {
		return nil, err
	}
	j.store.Remember()
	if err := b.reported(ctx, func() error { return b.attempt(ctx) }); err != nil {
		return b.m, err
	}
	if err := b.tidy(ctx); err != nil {
		fmt.Fprintf(j.Err, "firn: the backup is complete, but a snapshot of an older one is left, until the next backup: %v\n",
			err)
	}
	return b.m, nil
}

// attempt makes the backup. If that fails, it tidies up.
func (b *making) attempt(ctx context.Context) error {
	m := b.m
	damaged, err := b.checkStore(ctx)
	if err != nil {
		return err
	}
	there, err := b.list(ctx)
	if err != nil {
		return err
	}
	base, older, err := b.base(ctx, there, damaged)
	if err != nil {
		return err
	}
	if err := b.store.Begin(ctx, m.Volume, m.ID, base); err != nil {
		return err
	}
	err = b.write(ctx, base, older)
	for _, warning := range m.Warnings {
		b.warn("%s", warning)
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = block.Errorf(block.Canceled, "interrupted, and no backup was made: repeat the command to resume")
	}
	// The snapshot is useless without the backup, and nobody else reads it.
	if left := b.remove(context.WithoutCancel(ctx), m.ID, true); left != nil {
		err = block.Errorf(block.KindOf(err), "%v. Its snapshot is left, so remove that, too: `firn snapshot rm %s@%s`",
			err, m.Name, snapshotOf(m.ID))
	}
	b.abandon(ctx)
	return err
}

func (j *job) warn(format string, args ...any) {
	j.Progress("")
	fmt.Fprintf(j.Err, "firn: "+format+"\n", args...)
}

// checkStore compares the store with what the cluster knows of it (O3). damaged reports that something in the
// volume's last backup was found damaged.
func (b *making) checkStore(ctx context.Context) (damaged bool, err error) {
	k, recognized := b.known, false
	var lost error
	for _, last := range k.of(func(last *api.LastBackup) bool { return last.VolumeId == b.m.Volume.String() }) {
		fate, err := k.check(ctx, last, nil)
		if err != nil {
			return false, err
		}
		b.m.Sequence = max(b.m.Sequence, last.Sequence) // the store may show that backup again later
		recognized = recognized || fate != store.Bare
		damaged = damaged || fate == store.Kept && last.Lost == api.BackupDamaged
		lost = cmp.Or(lost, k.lost(last, fate))
	}
	if b.full {
		return false, nil
	}
	if !recognized {
		if err := k.recognize(ctx); err != nil {
			return false, err
		}
	}
	if lost != nil {
		b.warn("%v. This backup does without it", lost)
	}
	return damaged, nil
}

// abandonTime limits the cleanup after a failed backup.
const abandonTime = 10 * time.Second

// abandon records in the object store that a backup has failed. It then removes the snapshot of the backup that the
// failed one built on, if newer backups have superseded it meanwhile. If abandon fails, later backups remove that
// snapshot, but they wait for a day if the failure was not recorded.
func (b *making) abandon(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abandonTime)
	defer cancel()
	if b.store.Abandon(ctx, b.m.Volume, b.m.ID) == nil {
		_ = b.tidy(ctx)
	}
}

// describe finds a volume as run does, and starts its manifest, without the fields that come from the snapshot.
func (j *job) describe(ctx context.Context, name, id string) (*making, error) {
	m := &store.Manifest{ID: block.NewUUID()}
	var v *api.Volume
	var status *api.StatusResponse
	err := j.Call(ctx, "asking for "+name, func(ctx context.Context, rpc api.AdminClient) (err error) {
		v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: cmp.Or(id, name)})
		if err == nil && id != "" && v.Id != id { // another volume has that UUID as its name
			v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name})
		}
		if err == nil {
			status, err = rpc.Status(ctx, &api.StatusRequest{})
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	if id != "" && v.Id != id {
		return nil, renamed(name)
	}
	m.Name = v.Name
	m.Settings = store.Settings{BlockSize: v.BlockSize, Replicas: v.Replicas, ReadOnly: v.ReadOnly,
		QuotaBytes: v.QuotaBytes, TierAfterSeconds: v.TierAfterSeconds, Snapshots: v.Schedule, Closed: v.Closed}
	b := &making{job: j, m: m, url: j.known.urlFor(v.Id)}
	b.shadowed = slices.ContainsFunc(status.Volumes, func(other *api.Volume) bool {
		return other.Id != v.Id && strings.EqualFold(other.Name, v.Id)
	})
	return b, errors.Join(m.Volume.UnmarshalText([]byte(v.Id)), m.Cluster.UnmarshalText([]byte(status.ClusterId)))
}

// base returns the backup that a new one builds on, and the name of that backup's snapshot. The name is empty if
// all data must be compared: the snapshot is gone, or the argument damaged is set.
func (b *making) base(ctx context.Context, there []*api.Snapshot, damaged bool) (newest *store.Manifest,
	older string, err error) {
	all, err := b.store.Backups(ctx, b.m.Volume)
	if err == nil && len(all) > 0 {
		last := all[len(all)-1]
		if warning := last.Warning(); warning != "" {
			b.warn("%s", warning)
		}
		// Older builds and --at tell backups apart by their time in whole seconds, so wait for the next second.
		err = store.Pause(ctx, min(time.Second, time.Until(last.Taken.Add(time.Second))))
	}
	if err != nil || b.full {
		return nil, "", err
	}
	for _, e := range slices.Backward(all) {
		i := slices.IndexFunc(there, func(s *api.Snapshot) bool {
			return !damaged && s.State == "ready" && s.Name == snapshotOf(e.ID)
		})
		switch {
		case i < 0 && newest != nil:
		case errors.Is(e.Err, block.Unsupported):
			return nil, "", e.Err
		case e.Err != nil:
			b.warn("the backup of %s cannot be read, and this one does without it: %v",
				e.Taken.Local().Format(time.DateTime), e.Err)
		case i >= 0 && there[i].Id == e.Manifest.Snapshot.String():
			return e.Manifest, there[i].Name, nil
		case newest == nil:
			newest = e.Manifest
		}
	}
	switch {
	case newest == nil:
	case damaged:
		b.warn("the last backup of %s is damaged, so all data are read and compared with that backup", b.m.Name)
	default:
		b.warn("the snapshot of the last backup is gone, so all data are read and compared with that backup")
	}
	return newest, "", nil
}

// due returns when the next backup becomes overdue, in seconds since 1970, or 0 if it never does.
func (j *job) due(now time.Time) int64 {
	if j.every.Age == units.Never {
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
func (b *making) write(ctx context.Context, base *store.Manifest, older string) error {
	m, name := b.m, snapshotOf(b.m.ID)
	var taken *api.Snapshot
	err := inTurn(ctx, store.Pause, func() error {
		return b.about(ctx, "taking "+m.Name+"@"+name,
			func(ctx context.Context, rpc api.SnapshotsClient, volume string) (err error) {
				taken, err = rpc.CreateSnapshot(ctx,
					&api.CreateSnapshotRequest{Name: volume + "@" + name, Due: b.due(time.Now()), Store: b.url})
				return err
			})
	})
	if err != nil {
		return err
	}
	m.SizeBytes, m.Taken = taken.SizeBytes, time.Unix(taken.Created, 0).UTC()
	if (meta.Backup{Taken: taken.Created}).Ahead(time.Now()) {
		b.warn("the gateway dates this backup %s, ahead of this machine's clock: see that the clocks are right",
			m.Taken.Local().Format(time.DateTime))
	}
	if err := m.Snapshot.UnmarshalText([]byte(taken.Id)); err != nil {
		return err
	}
	c, err := b.Client()
	if err != nil {
		return err
	}
	defer c.Close()
	conn, err := b.reach.Dial(ctx, image.Remote{Client: c, Reporter: b.Remote}, taken.Id)
	if err != nil {
		return err
	}
	defer conn.Abort()
	d := &disk{Export: image.Export{Conn: conn}, making: b, older: older, newer: name}
	return b.store.Write(ctx, m, base, d, image.Progress(b.Remote, m.Name))
}

// swapped reports whether the arguments for a URL and a volume were given the wrong way round.
func swapped(address, volume string) bool {
	return !strings.Contains(address, "://") && strings.Contains(volume, "://")
}
