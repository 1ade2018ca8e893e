package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// lastManifest returns the newest one that can be read, or nil.
func lastManifest(of []store.Entry) *store.Manifest {
	for _, e := range slices.Backward(of) {
		if e.Err == nil {
			return e.Manifest
		}
	}
	return nil
}

// survey chooses the cluster and its description, and finds its backups.
func (c *clusterRestore) survey(ctx context.Context) error {
	by, err := until(c.o.At, time.Local)
	if err != nil {
		return block.Wrap(block.Invalid, err, "--at")
	}
	all, err := c.store.Histories(ctx)
	if err != nil {
		return err
	}
	for i, of := range all {
		all[i] = slices.DeleteFunc(store.Listed(of), func(e store.Entry) bool { return e.Date.After(by) })
	}
	cluster, err := c.chooseCluster(all)
	if err != nil {
		return err
	}
	c.out.Cluster, c.backups = cluster.String(), map[string][]store.Entry{}
	described, err := c.readDescription(ctx, cluster, by)
	for _, of := range all {
		m := lastManifest(of)
		if len(of) == 0 || m != nil && m.Cluster != cluster {
			continue
		}
		last := of[len(of)-1]
		if c.backups[last.Volume.String()] = of; m != nil && last.Date.After(described) {
			c.req.Volumes = append(c.req.Volumes, &api.DescribedVolume{Id: m.Volume.String(), Name: m.Name})
		}
	}
	return err
}

func (c *clusterRestore) chooseCluster(all [][]store.Entry) (id block.ClusterID, _ error) {
	newest := map[block.ClusterID]*store.Manifest{}
	for _, of := range all {
		m := lastManifest(of)
		if m != nil && strings.HasPrefix(m.Cluster.String(), strings.ToLower(c.o.Cluster)) &&
			(newest[m.Cluster] == nil || m.Taken.After(newest[m.Cluster].Taken)) {
			id, newest[m.Cluster] = m.Cluster, m
		}
	}
	var found []string
	for id, m := range newest {
		found = append(found, fmt.Sprintf("%s (last %s, %s)", id, m.Name, m.Taken.Local().Format(store.DateFormat)))
	}
	switch slices.Sort(found); len(found) {
	case 0:
		if c.o.At != "" && c.o.Cluster == "" {
			return id, block.Errorf(block.NotFound, "%s has no backup by %s: give --at a date that `firn backup ls` shows",
				c.url, c.o.At)
		}
		return id, block.Errorf(block.NotFound, "%s has no such backups: `firn backup ls` shows what it has", c.url)
	case 1:
		return id, nil
	}
	return id, block.Errorf(block.Invalid, "%s has the backups of %d clusters: add --cluster with one of %s", c.url,
		len(found), strings.Join(found, ", "))
}

// readDescription takes the last one by a date, or else the first, and returns its time. It never falls back on an
// older one, which may lack a revocation.
func (c *clusterRestore) readDescription(ctx context.Context, cluster block.ClusterID,
	by time.Time) (time.Time, error) {
	all, err := c.store.Descriptions(ctx, cluster)
	if err != nil {
		return time.Time{}, err
	}
	why := "the store has no description of the cluster, which `firn backup --all` and backup policies write"
	if len(all) > 0 {
		d := all[0]
		for _, later := range all {
			if !later.Taken.After(by) {
				d = later
			}
		}
		c.req.Packed, err = c.store.ReadDescription(ctx, d)
		if !errors.Is(err, block.Corrupt) && !errors.Is(err, block.NotFound) {
			return d.Taken, err
		}
		why = err.Error()
	}
	if !c.o.WithoutAccess && err != nil {
		return time.Time{}, block.Errorf(block.Corrupt,
			"%s: name an earlier date with --at, or add --without-access to get only the volumes", why)
	}
	c.missing("targets, access rules, quotas and policies, since %s: set them anew", why)
	return time.Time{}, nil
}

// choose returns the backup of each volume that the cluster lacks, and notes those that are left out.
func (c *clusterRestore) choose(volumes []*api.DescribedVolume) (out []chosenBackup) {
	groups, left := map[string][][]store.Entry{}, maps.Clone(c.backups)
	for _, v := range volumes {
		if of := c.backups[v.Id]; v.Group != "" && len(of) > 0 {
			groups[v.Group] = append(groups[v.Group], of)
		}
	}
	for _, v := range volumes {
		of := c.backups[v.Id]
		delete(left, v.Id)
		if v.Present {
			continue
		}
		if len(of) == 0 {
			c.missing("volume %s, which has no backup here: restore it from another store, and repeat this command",
				v.Name)
			continue
		}
		if e := c.withGroup(v, of, groups[v.Group]); e.Err != nil {
			c.fail(v.Name, block.Wrap(block.KindOf(e.Err), e.Err,
				"its last backup cannot be read, so restore an earlier one with `firn restore URL %s --at DATE`", v.Id))
		} else {
			out = append(out, chosenBackup{v, e})
		}
	}
	for _, id := range slices.Sorted(maps.Keys(left)) {
		if m := lastManifest(left[id]); m == nil {
			c.fail(id, left[id][0].Err)
		} else {
			c.missing("the backup of %s, which was no longer in use: if you need it, run `firn restore URL %s`",
				m.Name, id)
		}
	}
	newestFirst(out)
	return out
}

// withGroup returns a volume's newest backup from an instant of which its whole group has one, or else its newest.
func (c *clusterRestore) withGroup(v *api.DescribedVolume, of []store.Entry, group [][]store.Entry) store.Entry {
	newest := of[len(of)-1]
	for _, e := range slices.Backward(of) {
		if slices.ContainsFunc(group, func(other []store.Entry) bool {
			return !slices.ContainsFunc(other, func(o store.Entry) bool { return o.Taken.Equal(e.Taken) })
		}) {
			continue
		}
		if e.ID != newest.ID {
			c.missing("the newest backup of %s, since others of the group %s have none of that instant: `firn restore URL %s --name NAME` gets it",
				v.Name, v.Group, newest.ID.Short())
		}
		return e
	}
	c.missing("a common instant for %s and the rest of the group %s: check that their data fit together", v.Name,
		v.Group)
	return newest
}
