package cluster

import (
	"bytes"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// refuted ends the attachment after a group has answered that it holds another attachment's epoch, or that
// the volume was deleted. Epochs only rise, and an attachment never takes a new one. So the attachment is
// over, whatever the catalog says: etcd may have been restored from a backup that still names
// this gateway. Pending operations must not be resent, since they could overwrite the new owner's data.
func (a *Attachment) refuted() {
	c := a.client
	c.loop.Post(func() {
		if a.over != nil {
			return
		}
		if a.frozen != nil {
			err := block.Errorf(block.NotFound, "snapshot %s was removed", a.Geometry().Name)
			a.ended(err)
			a.end(err)
			return
		}
		a.lost(block.Errorf(block.Fenced, "volume %q has since been attached elsewhere or deleted", a.vol.Name))
		c.releaseOwner(a.vol.ID, a.owner.Nonce, 0, c.releaseLater)
	})
}

// checkOwner checks whether this attachment still owns the volume. If the owner key was deleted
// because its lease expired, checkOwner writes the key again. While etcd does not answer,
// checkOwner retries, and I/O follows the rules for an attachment without a valid lease (F4).
func (a *Attachment) checkOwner() {
	a.lease = 0
	if a.checking {
		a.checkAgain = true
		return
	}
	if a.over != nil {
		return
	}
	c := a.client
	lease := c.spread.registered()
	if lease == 0 {
		return // Client.registered will check every attachment
	}
	a.checking, a.checkAgain = true, false
	ctx, owner := c.ctx, a.owner
	var err error
	c.loop.Do(loop.Meta, func() {
		err = meta.ReattachOwner(ctx, c.cfg.Store, a.vol.ID, owner, lease)
		err = notTheLease(ctx, c.cfg.Store, a.vol.ID, err)
	}, func() {
		a.checking = false
		if a.over != nil || ctx.Err() != nil {
			return
		}
		switch {
		case err == nil:
			a.lease = lease
			if a.checkAgain {
				a.checkOwner()
			}
		case block.KindOf(err) == block.Fenced:
			a.lost(block.Wrap(block.Fenced, err, "volume %q is not attached here any more", a.vol.Name))
		default:
			c.loop.After(metaRetry, a.checkOwner)
		}
	})
}

// refresh rereads the volume's layout after a node has reported a change.
func (a *Attachment) refresh() {
	if a.refreshing || a.over != nil {
		return
	}
	a.refreshing = true
	c := a.client
	ctx := c.ctx
	var v meta.VolumeMeta
	var err error
	c.loop.Do(loop.Meta, func() { v, err = meta.GetVolume(ctx, c.cfg.Store, a.vol.ID) }, func() {
		a.refreshing = false
		if err == nil && a.over == nil {
			a.refreshed(v)
		}
	})
}

// refreshed updates a.vol from v, the volume's record in the metadata store. It copies only the values that
// others may change while the volume is attached: the name, the layout and WantBytes.
func (a *Attachment) refreshed(v meta.VolumeMeta) {
	if v.Layout > a.vol.Layout {
		a.vol.Layout = v.Layout
		if len(v.Spans) >= len(a.vol.Spans) {
			a.vol.Spans = v.Spans
			a.lay()
		}
	}
	a.vol.WantBytes = v.WantBytes
	if v.Name != a.vol.Name && v.State == meta.Ready {
		a.vol.Name = v.Name
		a.changed()
	}
}

// limit takes the volume's limits from the mirror of the catalog. Any other read of the record could arrive after
// a newer one.
func (a *Attachment) limit(to block.Limits) {
	if a.limits != to {
		a.limits = to
		a.changed()
	}
}

// Epoch returns the epoch under which this client has attached a volume, or 0. It is called on the
// loop.
func (c *Client) Epoch(id block.VolumeID) block.Epoch {
	if a := c.attachments[id]; a != nil {
		return a.owner.Epoch
	}
	return 0
}

// OtherOwner returns the gateway that owns a volume, or "" if no other gateway does. The result may be
// out of date, and is never newer than what FollowOwners reports. Any goroutine may call OtherOwner.
func (c *Client) OtherOwner(id block.VolumeID) string {
	if gateway, ok := c.otherOwners.Load(id); ok {
		return gateway.(string)
	}
	return ""
}

// ownerChanged handles a change to an owner key. It tracks the keys of the volumes attached here, and
// the keys that are bound to this process's lease.
func (c *Client) ownerChanged(kv meta.KV) {
	id, err := meta.ParseVolumeKey(kv.Key)
	if err != nil {
		return
	}
	o, err := meta.DecodeOwner(kv)
	known := kv.Exists() && err == nil
	if known && o.Gateway != c.cfg.Gateway.ID {
		c.otherOwners.Store(id, o.Gateway)
	} else {
		c.otherOwners.Delete(id)
	}
	if known && kv.Lease != 0 && kv.Lease == c.session.Lease() && o.Gateway == c.cfg.Gateway.ID {
		c.ownKeys[id] = c.claim(o.Nonce)
		if c.spread.has(c, id) && !c.holds(id, o.Nonce) {
			c.loop.After(metaRetry, c.releaseStale)
		}
	} else {
		delete(c.ownKeys, id)
	}
	if a := c.attachments[id]; a != nil && (!known || o.Nonce != a.owner.Nonce) {
		a.checkOwner()
	}
	if t := c.attaching[id]; t != nil && (!known || o.Nonce != t.nonce) {
		t.robbed = true
	}
	if told := c.spread.follower(); told != nil && c.spread.has(c, id) {
		told(id)
	}
}

// holds reports whether this process has attached a volume, or is attaching it, with the given
// nonce.
func (c *Client) holds(id block.VolumeID, nonce block.Nonce) bool {
	a, t := c.attachments[id], c.attaching[id]
	return a != nil && a.owner.Nonce == nonce || t != nil && t.nonce == nonce
}

// releaseLater schedules a retry if the removal of an owner key failed. If etcd becomes
// reachable again before the lease expires, the key would otherwise stay.
func (c *Client) releaseLater(err error) {
	if err != nil {
		c.loop.After(metaRetry, c.releaseStale)
	}
}

// releaseStale releases volumes that the catalog lists as owned by this gateway, but that are
// not attached here.
//
// Nobody else may remove an owner key that this process's lease keeps alive (F6). Such a key can be left over because
// etcd did not answer when the attachment ended, or because etcd was restored from a backup. releaseStale
// also releases the volumes that an earlier process using this folder left behind: until they are released, they cannot
// be removed or shrunk. Once the current process is registered, the earlier process has certainly ended.
//
// The mirrors may be out of date, so releaseStale names the attachment to release by its nonce. No future
// attachment will have the same nonce, so a newer one cannot be released by mistake.
func (c *Client) releaseStale() {
	id, nonce := c.stale()
	if nonce == 0 || c.releasing || c.ctx.Err() != nil {
		return
	}
	c.releasing = true
	key, held := c.ownKeys[id], c.held[id]
	c.releaseOwner(id, nonce, 0, func(err error) {
		c.releasing = false
		if err != nil {
			c.loop.After(metaRetry, c.releaseStale)
			return
		}
		// Keep any claim that arrived while the release was in flight. It may be newer than the released
		// one, if the attachment was just about to rewrite its owner key.
		if c.ownKeys[id] == key && key.nonce == nonce {
			delete(c.ownKeys, id)
		}
		if c.held[id] == held && held.nonce == nonce {
			delete(c.held, id)
		}
		c.releaseStale()
	})
}

// ownerClaim records that the catalog lists this gateway as a volume's owner, under a given nonce. The
// field notified is a sequence number. It distinguishes two claims with the same nonce, since the
// catalog may list a nonce again.
type ownerClaim struct {
	nonce    block.Nonce
	notified uint64
}

func (c *Client) claim(nonce block.Nonce) ownerClaim {
	c.claims++
	return ownerClaim{nonce, c.claims}
}

// stale returns the first volume that releaseStale should release. nonce is 0 if there is none.
func (c *Client) stale() (first block.VolumeID, nonce block.Nonce) {
	look := func(claims map[block.VolumeID]ownerClaim) {
		for id, cl := range claims {
			if c.spread.has(c, id) && !c.holds(id, cl.nonce) && (nonce == 0 || bytes.Compare(id[:], first[:]) < 0) {
				first, nonce = id, cl.nonce
			}
		}
	}
	look(c.ownKeys)
	if c.spread.registered() != 0 {
		look(c.held)
	}
	return first, nonce
}
