package meta

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"firn.io/firn/internal/block"
)

// Lineage is the part of a volume's record that decides whether the volume is closed.
type Lineage struct {
	Closed bool
	Parent *ParentMeta
}

// Lineage returns that part of v.
func (v *VolumeMeta) Lineage() Lineage { return Lineage{v.Closed, v.Parent} }

// Closed reports whether access rules of iSCSI guard a volume's data: those of its own targets, or those of
// the volume or snapshot that the data came from. find returns the record of a volume. A volume whose record
// or whose ancestor's record is missing counts as closed.
func (c *ISCSIConfig) Closed(id block.VolumeID, find func(block.VolumeID) (Lineage, bool)) bool {
	for range MaxAncestors + 1 {
		if c.public(id) {
			return false
		}
		if _, said := c.Uses[id]; said {
			return true
		}
		l, found := find(id)
		switch {
		case !found || l.Closed:
			return true
		case l.Parent == nil || c.public(l.Parent.Snapshot):
			return false
		case len(c.Uses[l.Parent.Snapshot]) > 0:
			return true
		}
		id = l.Parent.Volume
	}
	return true
}

// public reports whether some target shows a volume or snapshot to every initiator, without CHAP.
func (c *ISCSIConfig) public(id block.VolumeID) bool {
	return slices.ContainsFunc(c.Uses[id], func(name string) bool {
		t := c.Targets[name]
		if t == nil || t.CHAP {
			return false
		}
		luns, _ := t.Admits("", netip.Addr{}) // only a rule for everybody matches nobody in particular
		return slices.ContainsFunc(luns, func(l ISCSILUN) bool { return l.Volume == id })
	})
}

// ClosedNow is like Closed for v, and reads the records of its ancestors from s.
func (c *ISCSIConfig) ClosedNow(ctx context.Context, s Store, v VolumeMeta) (closed bool, err error) {
	closed = c.Closed(v.ID, func(id block.VolumeID) (Lineage, bool) {
		if id == v.ID {
			return v.Lineage(), true
		}
		var of VolumeMeta
		of, err = GetVolume(ctx, s, id)
		return of.Lineage(), err == nil
	})
	if errors.Is(err, block.NotFound) {
		err = nil
	}
	return closed, err
}

// IsClosed reports whether the volume with that id is closed, also in the trash. It is false if the cluster
// has no such volume.
func IsClosed(ctx context.Context, s Store, id block.VolumeID) (bool, error) {
	v, err := GetVolume(ctx, s, id)
	if errors.Is(err, block.NotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return isClosed(ctx, s, v)
}

func isClosed(ctx context.Context, s Store, v VolumeMeta) (bool, error) {
	c, err := LoadISCSI(ctx, s)
	if err != nil {
		return false, err
	}
	return c.ClosedNow(ctx, s, v)
}

// closeNew closes a volume that t is about to create, if it is asked for or the volume is a clone of a
// closed one. The mark in the record outlasts the trash and a lost etcd. The empty list of targets is what
// gateways of older builds go by.
func closeNew(ctx context.Context, s Store, v *VolumeMeta, asked bool, t *Txn) (err error) {
	if !asked && v.Parent != nil {
		asked, err = isClosed(ctx, s, *v)
	}
	if v.Closed = asked; asked {
		t.Then = append(t.Then, Put(ISCSIUsesKey(v.ID), encode(ISCSIUses{V: Format}), 0))
	}
	return err
}

// CloseVolume takes a volume's automatic target away for good, and ends the sessions there.
func CloseVolume(ctx context.Context, s Store, id block.VolumeID) error {
	return changeISCSI(ctx, s, "close the volume", func(c *ISCSIConfig, e *iscsiEdit) error {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil || v.State == Deleting {
			return err
		}
		e.mark(v, kv)
		if _, said := c.Uses[id]; !said {
			e.putUses(id, nil)
		}
		return nil
	})
}

// KeepClosed marks a clone that is closed only through its ancestors. Call it before the clone loses its
// parent.
func KeepClosed(ctx context.Context, s Store, id block.VolumeID) error {
	closed, err := IsClosed(ctx, s, id)
	if err != nil || !closed {
		return err
	}
	return CloseVolume(ctx, s, id)
}

// mark sets VolumeMeta.Closed in v, which was read as kv.
func (e *iscsiEdit) mark(v VolumeMeta, kv KV) {
	e.t.If = append(e.t.If, Unchanged(kv))
	if !v.Closed {
		v.Closed = true
		e.t.Then = append(e.t.Then, Put(kv.Key, EncodeVolume(v), 0))
	}
}

// SetNBDRules records whether a gateway runs with --nbd-allow. The record has no lease: the volumes must not
// open at other gateways while this one restarts.
func SetNBDRules(ctx context.Context, s Store, gateway string, has bool) error {
	key := ISCSINBDRulesPrefix + gateway
	kv, err := s.Get(ctx, key)
	if err != nil || kv.Exists() == has {
		return err
	}
	op := Delete(key)
	if has {
		op = Put(key, encode(struct {
			V int `json:"v"`
		}{Format}), 0)
	}
	_, err = s.Txn(ctx, Txn{Then: []Op{op}})
	return err
}
