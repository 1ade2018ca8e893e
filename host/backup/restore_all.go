package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// RebuildOptions say how a whole cluster is restored. The RestoreOptions name no volume, and no other destination.
type RebuildOptions struct {
	RestoreOptions
	// Cluster is the start of its UUID. It is needed if the store has the backups of several.
	Cluster       string
	WithoutAccess bool
	DryRun        bool
	// Confirm is asked with the volumes and the access rules, before anything changes. forgeable says that there
	// are such rules, and that anybody who can write to the store could have put them there.
	Confirm func(items []string, forgeable bool) error
	// Each is told of each thing once it is back.
	Each func(item string)
}

// Rebuilt is the result of RestoreAll.
type Rebuilt struct {
	Cluster  string   `json:"cluster"`
	Restored []string `json:"restored"`
	// Missing says what is not back, why, and what to do.
	Missing []string `json:"missing"`
}

// clusterRestore is one call of RestoreAll.
type clusterRestore struct {
	*knownBackups
	o   RebuildOptions
	req *api.RebuildClusterRequest
	out *Rebuilt
	// backups has those of each volume of the cluster, up to the date that was asked for.
	backups map[string][]store.Entry
	// failed has the error of each volume that has a backup, and is not back.
	failed []error
}

// RestoreAll brings back what the cluster lacks of the one whose backups are in a store. It goes on past volumes that
// fail, and then returns both a result and an error.
func RestoreAll(ctx context.Context, r image.Remote, o RebuildOptions) (*Rebuilt, error) {
	if err := o.checkLive(); err != nil {
		return nil, err
	}
	s, err := openStore(r, o.Location, o.AsOf)
	if err != nil {
		return nil, err
	}
	c := &clusterRestore{o: o, out: &Rebuilt{Restored: []string{}, Missing: []string{}},
		req: &api.RebuildClusterRequest{DryRun: true, WithoutAccess: o.WithoutAccess}}
	if c.knownBackups, err = queryCluster(ctx, r, s); err != nil {
		return nil, err
	}
	if err := r.Waiting(ctx, "looking for the backups", c.survey); err != nil {
		return nil, err
	}
	plan, err := c.rebuild(ctx)
	if err != nil {
		return nil, err
	}
	volumes := c.choose(plan.Volumes)
	items := plan.Restored
	for _, v := range volumes {
		items = append(items, v.String())
	}
	if o.DryRun {
		c.restored(items...)
		c.out.Missing = append(c.out.Missing, plan.Missing...)
		return c.out, nil
	}
	for _, item := range slices.Concat(c.out.Missing, plan.Missing) {
		items = append(items, "but not "+item)
	}
	if err := o.Confirm(items, len(plan.Restored) > 0 && !s.Encrypted()); err != nil {
		return nil, err
	}
	return c.out, c.run(ctx, volumes)
}

func (c *clusterRestore) rebuild(ctx context.Context) (*api.RebuildClusterResponse, error) {
	return progress.Call(ctx, c.Remote, "restoring the cluster's settings", c.Client.Stores.RebuildCluster, c.req)
}

func (c *clusterRestore) restored(items ...string) {
	for _, item := range items {
		c.out.Restored = append(c.out.Restored, item)
		c.o.Each(item)
	}
}

func (c *clusterRestore) missing(format string, args ...any) {
	c.out.Missing = append(c.out.Missing, fmt.Sprintf(format, args...))
}

func (c *clusterRestore) fail(volume string, err error) {
	c.missing("volume %s: %v", volume, err)
	c.failed = append(c.failed, err)
}

// run restores the access rules, then the volumes, and then all that refers to volumes.
func (c *clusterRestore) run(ctx context.Context, volumes []chosenBackup) error {
	c.req.DryRun, c.req.BeforeVolumes = false, true
	done, err := c.rebuild(ctx)
	if err != nil {
		return err
	}
	c.restored(done.Restored...)
	quick := slices.DeleteFunc(slices.Clone(volumes), chosenBackup.needsCopy)
	if c.o.Live && len(quick) < len(volumes) { // targets do not wait for the copy of a template
		c.req.MoreToCome = true
		if _, err := c.restoreVolumes(ctx, quick); err != nil {
			return err
		}
		volumes = slices.DeleteFunc(volumes, func(v chosenBackup) bool { return !v.needsCopy() })
	}
	c.req.MoreToCome = false
	missing, err := c.restoreVolumes(ctx, volumes)
	if c.out.Missing = append(c.out.Missing, missing...); err == nil && len(c.failed) > 0 {
		return block.Errorf(block.KindOf(c.failed[0]),
			"%d of the volumes did not come back: repair that, and repeat the command", len(c.failed))
	}
	return err
}

// restoreVolumes restores some volumes and what refers to them, and returns what the cluster still misses.
func (c *clusterRestore) restoreVolumes(ctx context.Context, volumes []chosenBackup) (missing []string, _ error) {
	for _, v := range volumes {
		switch err := c.restoreOne(ctx, v); {
		case ctx.Err() != nil:
			return nil, block.Errorf(block.Canceled, "interrupted at %s: repeat the command to go on", v.Name)
		case err != nil:
			c.fail(v.Name, err)
		default:
			c.restored(v.String())
			if name, shared := strings.CutSuffix(v.Name, meta.FilesEnd); shared {
				c.missing("the servers of file system %s: run `firn fs serve %[1]s`, and mount it anew", name)
			}
		}
	}
	c.req.BeforeVolumes = false
	done, err := c.rebuild(ctx)
	if err != nil {
		return nil, block.Errorf(block.KindOf(err), "%v. Targets or settings may be missing: repeat the command", err)
	}
	c.restored(done.Restored...)
	return done.Missing, nil
}

func (c *clusterRestore) restoreOne(ctx context.Context, v chosenBackup) error {
	if _, err := c.Volume(ctx, v.Name); !errors.Is(err, block.NotFound) {
		return cmp.Or(err, block.Errorf(block.Exists,
			"another volume has that name: rename that one, or run `firn restore URL %s --name NAME`", v.Id))
	}
	o, m := c.o.RestoreOptions, *v.backup.Manifest
	m.Settings.Closed = m.Settings.Closed || v.Closed
	o.Volume, o.Name = v.Id, v.Name
	_, noPart := c.Volume(ctx, image.PartName(v.Name))
	o.Resume = noPart == nil && (v.Partial || o.Resume)
	o.Live = o.Live && !v.needsCopy()
	_, err := o.fromBackup(ctx, c.knownBackups, &m)
	return err
}

// chosenBackup is a volume that is to come back.
type chosenBackup struct {
	*api.DescribedVolume
	backup store.Entry
}

func (v chosenBackup) String() string {
	return fmt.Sprintf("volume %s of %s", v.Name, v.backup.Taken.Local().Format(store.DateFormat))
}

// needsCopy reports whether a live restore will not do: that makes a new volume, and a writable one.
func (v chosenBackup) needsCopy() bool { return v.Partial || v.backup.Manifest.Settings.ReadOnly }

// newestFirst lets the later of two volumes with one name have it.
func newestFirst(volumes []chosenBackup) {
	slices.SortStableFunc(volumes, func(a, b chosenBackup) int {
		return cmp.Or(strings.Compare(strings.ToLower(a.Name), strings.ToLower(b.Name)),
			b.backup.Date.Compare(a.backup.Date))
	})
}
