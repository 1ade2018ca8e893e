package control

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// coldData is what the nodes report about data in the object store.
type coldData struct {
	// led holds the groups whose leaders have reported. The per-volume totals below cover only these groups.
	led map[block.GroupID]bool
	// cut holds, for each group in a report that may have left volumes out, the volumes that the report has.
	cut       map[block.GroupID]map[block.VolumeID]bool
	bytes     map[block.VolumeID]int64
	left      map[block.VolumeID]uint64
	due       map[block.VolumeID]uint64 // in chunks
	snapshots map[block.VolumeID]int64  // bytes on disk that only snapshots refer to
	// old is the error of a node whose build is too old to report, or nil.
	old error
	tierCheck
	// refused is the reason why a node rejects the wire.TierRequest. stalled is the reason why a node makes no
	// progress with that order.
	refused, stalled string
	// shared is the reason to suspect that a copy of the cluster uses the same store, or empty.
	shared   string
	sweeping bool // a node is freeing what removed snapshots held
	// copying lists the nodes that are still copying objects from the former store (--tier-from).
	copying []string
	filling []wire.DiskUse
}

// queryTiers asks the nodes about cold data, and passes the order on to them if there is one.
func (s *Server) queryTiers(ctx context.Context, ids []block.NodeID,
	order wire.TierRequest) []nodeResponse[wire.TierReport] {
	return queryAll(ctx, s, ids, func(ctx context.Context, id block.NodeID, done func(wire.TierReport, error)) {
		s.catalog.client.NodeTier(ctx, id, order, done)
	})
}

// takeTiers stores each answer in its element of nodes, and returns the totals. It skips nodes that did not
// answer, since their health status already shows that.
func takeTiers(nodes []*api.Node, answers []nodeResponse[wire.TierReport]) coldData {
	c := coldData{led: map[block.GroupID]bool{}, bytes: map[block.VolumeID]int64{}, left: map[block.VolumeID]uint64{},
		due: map[block.VolumeID]uint64{}, snapshots: map[block.VolumeID]int64{},
		cut: map[block.GroupID]map[block.VolumeID]bool{}}
	for i, a := range answers {
		if a.err != nil {
			if c.old == nil && block.KindOf(a.err) == block.Unsupported {
				c.old = a.err
			}
			continue
		}
		r := &a.said
		nodes[i].Tier = &api.NodeTier{
			Url:            r.URL,
			Problem:        r.Problem,
			WaitingReads:   uint32(r.Waiting),
			UploadedChunks: r.Uploaded,
			UploadedBytes:  r.UploadedBytes,
			Fetches:        r.Fetched,
			FetchedBytes:   r.FetchedBytes,
			DeletedObjects: r.Deleted,
			RecalledBytes:  r.Recalled,
			Errors:         r.Errors,
		}
		nodes[i].Tier.UploadRate, nodes[i].Tier.FetchRate = r.UploadRate, r.FetchRate
		nodes[i].Tier.SpareObjects, nodes[i].Tier.SpareBytes = r.Spare, r.SpareBytes
		if r.Store != (block.StoreID{}) {
			nodes[i].Tier.Store = r.Store.String()
		}
		c.tierCheck.take(block.NodeID(nodes[i].Id), r)
		c.refused, c.stalled = cmp.Or(c.refused, r.Refused), cmp.Or(c.stalled, r.Stalled)
		c.shared = cmp.Or(c.shared, r.Shared)
		c.sweeping = c.sweeping || r.Sweeping
		if r.Copying {
			c.copying = append(c.copying, fmt.Sprint(nodes[i].Id))
		}
		c.filling = append(c.filling, r.Filling...)
		listed := map[block.VolumeID]bool{}
		for _, g := range r.Led {
			if c.led[g] = true; len(r.Volumes) >= wire.MaxHealthVolumes {
				c.cut[g] = listed
			}
		}
		for _, v := range r.Volumes {
			listed[v.Volume] = true
			c.bytes[v.Volume] += v.Cold
			c.left[v.Volume] += uint64(v.Left)
			c.due[v.Volume] += uint64(v.Due)
			c.snapshots[v.Volume] += v.Snapshots
		}
	}
	return c
}

// knows returns the id of a volume, and reports whether all of the volume's groups have reported on it.
func (c *coldData) knows(v *api.Volume) (block.VolumeID, bool) {
	id, err := block.ParseUUID(v.Id)
	return id, err == nil && len(v.Groups) > 0 && !slices.ContainsFunc(v.Groups, func(g uint64) bool {
		listed, cut := c.cut[block.GroupID(g)]
		return !c.led[block.GroupID(g)] || cut && !listed[id]
	})
}

// neededGroups returns the groups that may have cold data. A restored catalog may lack some that volumes use.
func neededGroups(groups []meta.GroupMeta, volumes []*api.Volume) map[block.GroupID]bool {
	all := map[block.GroupID]bool{}
	for _, g := range groups {
		all[g.ID] = true
	}
	for _, v := range volumes {
		for _, g := range v.Groups {
			all[block.GroupID(g)] = true
		}
	}
	return all
}

// total returns all cold data that the nodes have reported, and how many groups that leaves out (O3).
func (c *coldData) total(groups []meta.GroupMeta, volumes []*api.Volume) (bytes int64, silent uint32) {
	for _, b := range c.bytes {
		bytes += b
	}
	for g := range neededGroups(groups, volumes) {
		if !c.led[g] || c.cut[g] != nil {
			silent++
		}
	}
	return bytes, silent
}

func (c *coldData) addUsage(v *api.Volume) {
	if id, known := c.knows(v); known {
		cold, due, snapshots := c.bytes[id], c.due[id], c.snapshots[id]
		v.ColdBytes, v.DueChunks, v.SnapshotBytes = &cold, &due, &snapshots
	}
}

// view returns what the health checks need. volumes supply the names of lost ranges.
func (c *coldData) view(volumes []*api.Volume) health.Tier {
	t := health.Tier{Copying: c.copying, Shared: c.shared, Lost: c.ranges(volumes)}
	for _, bytes := range c.bytes {
		t.HasColdData = t.HasColdData || bytes > 0
	}
	return t
}

// Tier implements clusterpb.AdminServer.
func (a adminAPI) Tier(ctx context.Context, r *api.TierRequest) (*api.TierResponse, error) {
	if r.Volume == "" {
		return a.tierStatus(ctx, r)
	}
	return a.move(ctx, r, false)
}

// Recall implements clusterpb.AdminServer.
func (a adminAPI) Recall(ctx context.Context, r *api.TierRequest) (*api.TierResponse, error) {
	if r.Volume == "" {
		return nil, block.Errorf(block.Invalid, "no volume is named")
	}
	return a.move(ctx, r, true)
}

// ClaimTier implements clusterpb.AdminServer.
func (a adminAPI) ClaimTier(ctx context.Context, _ *api.TierRequest) (*api.TierResponse, error) {
	return &api.TierResponse{}, meta.OwnStore(ctx, a.store)
}

// errNoStore fails an order at once if no node has an object store, because waiting would not help.
var errNoStore = block.Errorf(block.Unsupported,
	"no node has an object store, so nothing can become cold: start them with --tier")

// storeless reports whether all nodes have said that they have no object store.
func storeless(nodes []*api.Node) bool {
	return !slices.ContainsFunc(nodes, func(n *api.Node) bool { return n.Tier == nil || n.Tier.Url != "" })
}

// tierStatus describes all cold data, and passes on an order to check the object store.
func (a adminAPI) tierStatus(ctx context.Context, r *api.TierRequest) (out *api.TierResponse, err error) {
	out = &api.TierResponse{}
	if out.Volumes, out.Trash, err = a.volumesAndTrash(ctx); err != nil {
		return nil, err
	}
	if out.Nodes, err = a.nodes(ctx); err != nil {
		return nil, err
	}
	groups, err := meta.ListGroups(ctx, a.store)
	if err != nil {
		return nil, err
	}
	var order wire.TierRequest
	if r.Check {
		order.ID = block.Nonce(r.Order)
	}
	w, all := a.addHealth(ctx, out.Nodes, order), slices.Concat(out.Volumes, out.Trash)
	w.addUsage(all...)
	out.Problems = health.CheckTier(w.cold.view(all), out.Nodes)
	out.UnlistedColdBytes, out.SilentGroups = w.cold.total(groups, all)
	for _, v := range all {
		id, _ := w.cold.knows(v)
		out.UnlistedColdBytes -= w.cold.bytes[id]
	}
	if r.Check && storeless(out.Nodes) {
		return nil, errNoStore
	}
	if r.Check {
		out.Check, err = w.cold.response(ctx, a.store, out)
	}
	return out, err
}

// moved returns the volumes that an order is for: the named one and, for a recall, those that it reads from.
func (a adminAPI) moved(ctx context.Context, r *api.TierRequest, recall bool) ([]meta.VolumeMeta, error) {
	v, err := a.catalog.meant(ctx, r.Volume, r.VolumeId)
	if errors.Is(err, block.NotFound) && recall && r.VolumeId == "" {
		if trashed, other := meta.FindTrash(ctx, a.store, r.Volume); !errors.Is(other, block.NotFound) {
			v, err = trashed, other
		}
	}
	if err == nil && v.State != meta.Ready {
		err = block.Errorf(block.Unavailable, "volume %q is not ready: %s", v.Name, v.State)
	}
	if err != nil || !recall {
		return []meta.VolumeMeta{v}, err
	}
	ancestors, err := meta.Ancestors(ctx, a.store, v)
	return append([]meta.VolumeMeta{v}, ancestors...), err
}

// move passes on an order to make a volume cold, or to recall it.
func (a adminAPI) move(ctx context.Context, r *api.TierRequest, recall bool) (*api.TierResponse, error) {
	volumes, err := a.moved(ctx, r, recall)
	if err != nil {
		return nil, err
	}
	nodes, err := a.nodes(ctx)
	if err != nil {
		return nil, err
	}
	// All at once: with a node that does not answer, one order would run out while the others are given.
	all := together(volumes, func(v meta.VolumeMeta) (p tierProgress) {
		for _, n := range nodes {
			p.nodes = append(p.nodes, proto.CloneOf(n))
		}
		w := a.addHealth(ctx, p.nodes, wire.TierRequest{Volume: v.ID, ID: block.Nonce(r.Order), Recall: recall})
		p.volume, p.cold = a.present(v, nil, a.clientsHere()), w.cold
		w.addUsage(p.volume)
		return p
	})
	return progressOf(all)
}

// tierProgress is the nodes' answer to the order for one volume.
type tierProgress struct {
	volume *api.Volume
	nodes  []*api.Node
	cold   coldData
}

// progressOf adds up the answers for a volume and its ancestors.
func progressOf(all []tierProgress) (*api.TierResponse, error) {
	first := &all[0]
	out := &api.TierResponse{Nodes: first.nodes, LeftChunks: new(uint64)}
	var volumes []*api.Volume
	var stalled string
	for i, p := range all {
		switch {
		case p.cold.old != nil:
			return nil, p.cold.old
		case storeless(p.nodes):
			return nil, errNoStore
		case p.cold.refused != "" && i > 0:
			return nil, block.Errorf(block.Busy, "%s reads from %s: %s", first.volume.Name, p.volume.Name,
				p.cold.refused)
		case p.cold.refused != "":
			return nil, block.Errorf(block.Busy, "%s", p.cold.refused)
		}
		volumes, stalled = append(volumes, p.volume), cmp.Or(stalled, p.cold.stalled)
		if id, known := p.cold.knows(p.volume); !known {
			out.LeftChunks = nil
		} else if out.LeftChunks != nil {
			*out.LeftChunks += p.cold.left[id]
		}
	}
	out.Volumes, out.Parents = volumes[:1], volumes[1:]
	tier := first.cold.view(volumes)
	tier.Stalled = stalled
	out.Problems = health.CheckTier(tier, out.Nodes)
	return out, nil
}
