package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

// coldData is what the nodes report about data in the object store.
type coldData struct {
	// led holds the groups whose leaders have reported. The per-volume totals below cover only these groups.
	led       map[block.GroupID]bool
	bytes     map[block.VolumeID]int64
	left      map[block.VolumeID]uint64
	due       map[block.VolumeID]uint64 // in chunks
	snapshots map[block.VolumeID]int64  // bytes on disk that only snapshots refer to
	// old is the error of a node whose build is too old to report, or nil.
	old error
	tierCheck
	// refused is the reason why a node rejects the wire.TierOrder. stalled is the reason why a node makes no
	// progress with that order.
	refused, stalled string
	// shared is the reason to suspect that a copy of the cluster uses the same store, or empty.
	shared   string
	sweeping bool // a node is freeing what removed snapshots held
	// copying lists the nodes that are still copying objects from the former store (--tier-from).
	copying []string
}

// askTiers asks the nodes about cold data, and passes the order on to them if there is one.
func (s *Server) askTiers(ctx context.Context, ids []block.NodeID, order wire.TierOrder) []nodeAnswer[wire.TierReport] {
	return askAll(ctx, s, ids, func(ctx context.Context, id block.NodeID, done func(wire.TierReport, error)) {
		s.catalog.client.NodeTier(ctx, id, order, done)
	})
}

// takeTiers stores each answer in its element of nodes, and returns the totals. It skips nodes that did not
// answer, since their health status already shows that.
func takeTiers(nodes []*clusterpb.Node, answers []nodeAnswer[wire.TierReport]) coldData {
	c := coldData{led: map[block.GroupID]bool{}, bytes: map[block.VolumeID]int64{}, left: map[block.VolumeID]uint64{},
		due: map[block.VolumeID]uint64{}, snapshots: map[block.VolumeID]int64{}}
	for i, a := range answers {
		if a.err != nil {
			if c.old == nil && block.KindOf(a.err) == block.Unsupported {
				c.old = a.err
			}
			continue
		}
		r := &a.said
		nodes[i].Tier = &clusterpb.NodeTier{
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
		for _, g := range r.Led {
			c.led[g] = true
		}
		for _, v := range r.Volumes {
			c.bytes[v.Volume] += v.Cold
			c.left[v.Volume] += uint64(v.Left)
			c.due[v.Volume] += uint64(v.Due)
			c.snapshots[v.Volume] += v.Snapshots
		}
	}
	return c
}

// knows returns the id of a volume, and reports whether all of the volume's groups are in c.led.
func (c *coldData) knows(v *clusterpb.Volume) (block.VolumeID, bool) {
	id, err := block.ParseUUID(v.Id)
	return id, err == nil && len(v.Groups) > 0 &&
		!slices.ContainsFunc(v.Groups, func(g uint64) bool { return !c.led[block.GroupID(g)] })
}

func (c *coldData) addUsage(v *clusterpb.Volume) {
	if id, known := c.knows(v); known {
		cold, due, snapshots := c.bytes[id], c.due[id], c.snapshots[id]
		v.ColdBytes, v.DueChunks, v.SnapshotBytes = &cold, &due, &snapshots
	}
}

// problems reports problems of the object store. They are errors if there are cold data, and
// warnings otherwise.
func (c *coldData) problems(nodes []*clusterpb.Node) (out []*clusterpb.Problem) {
	severity, remedy := clusterpb.SeverityWarning, "nothing becomes cold until that is fixed; all data are served"
	for _, bytes := range c.bytes {
		if bytes > 0 {
			severity, remedy = clusterpb.SeverityError,
				"until that is fixed, reads of cold data may wait, and nothing else becomes cold; hot data are served, and writes go on"
		}
	}
	var texts []string
	by := map[string][]string{}
	for _, n := range nodes {
		what := ""
		switch t := n.Tier; {
		case t == nil:
		case t.Problem != "":
			what = t.Problem
		case t.Url == "" && severity == clusterpb.SeverityError:
			what = "it was started without --tier, and cannot read cold data: give it the --tier that this cluster uses"
		}
		if what == "" {
			continue
		}
		if by[what] == nil {
			texts = append(texts, what)
		}
		by[what] = append(by[what], fmt.Sprint(n.Id))
	}
	for _, what := range texts {
		out = append(out, &clusterpb.Problem{Severity: severity, Remedy: remedy,
			What: fmt.Sprintf("object store, as %s %s %s: %s", console.Plural(len(by[what]), "node"),
				strings.Join(by[what], ", "), says(len(by[what])), what)})
	}
	if len(c.copying) > 0 {
		out = append(out, &clusterpb.Problem{Severity: clusterpb.SeverityWarning,
			What: fmt.Sprintf("%s %s may still need cold data from the store of --tier-from",
				console.Plural(len(c.copying), "node"), strings.Join(c.copying, ", ")),
			Remedy: "they are being copied: keep --tier-from and that store until this message is gone"})
	}
	if c.shared != "" {
		out = append(out, &clusterpb.Problem{Severity: clusterpb.SeverityWarning,
			What:   "nothing is deleted from the object store: " + c.shared,
			Remedy: "if the other one is in use, start the copy with a --tier of its own, and --tier-from with the present one; if it is gone for good, run `firn tier claim` here"})
	}
	return out
}

func says(n int) string {
	if n == 1 {
		return "says"
	}
	return "say"
}

// Tier implements clusterpb.AdminServer.
func (a adminAPI) Tier(ctx context.Context, r *clusterpb.TierRequest) (*clusterpb.TierResponse, error) {
	order := wire.TierOrder{ID: block.Nonce(r.Order)}
	if r.Volume == "" && !r.Check {
		order.ID = 0
	}
	return a.tier(ctx, r, order)
}

// Recall implements clusterpb.AdminServer.
func (a adminAPI) Recall(ctx context.Context, r *clusterpb.TierRequest) (*clusterpb.TierResponse, error) {
	if r.Volume == "" {
		return nil, block.Errorf(block.Invalid, "no volume is named")
	}
	return a.tier(ctx, r, wire.TierOrder{ID: block.Nonce(r.Order), Recall: true})
}

// ClaimTier implements clusterpb.AdminServer.
func (a adminAPI) ClaimTier(ctx context.Context, _ *clusterpb.TierRequest) (*clusterpb.TierResponse, error) {
	return &clusterpb.TierResponse{}, meta.OwnStore(ctx, a.store)
}

// errNoStore fails an order at once if no node has an object store, because waiting would not help.
var errNoStore = block.Errorf(block.Unsupported,
	"no node has an object store, so nothing can become cold: start them with --tier")

func (a adminAPI) tier(ctx context.Context, r *clusterpb.TierRequest,
	order wire.TierOrder) (*clusterpb.TierResponse, error) {
	var out clusterpb.TierResponse
	var err error
	if r.Volume == "" {
		out.Volumes, err = a.Volumes(ctx)
	} else {
		var v meta.VolumeMeta
		if v, err = meta.FindVolume(ctx, a.store, r.Volume); err == nil && v.State != meta.Ready {
			err = block.Errorf(block.Unavailable, "volume %q is not ready: %s", v.Name, v.State)
		}
		order.Volume, out.Volumes = v.ID, []*clusterpb.Volume{a.present(v, nil, a.clientsHere())}
	}
	if err != nil {
		return nil, err
	}
	if out.Nodes, err = a.nodes(ctx); err != nil {
		return nil, err
	}
	w := a.addHealth(ctx, out.Nodes, order)
	w.addUsage(out.Volumes...)
	out.Problems = append(w.cold.problems(out.Nodes), w.cold.losses(out.Volumes)...)
	none := !slices.ContainsFunc(out.Nodes, func(n *clusterpb.Node) bool { return n.Tier == nil || n.Tier.Url != "" })
	if r.Volume == "" {
		if r.Check && none {
			return nil, errNoStore
		}
		if r.Check {
			out.Check, err = w.cold.answer(ctx, a.store, &out)
		}
		return &out, err
	}
	if w.cold.old != nil {
		return nil, w.cold.old
	}
	if none {
		return nil, errNoStore
	}
	if w.cold.refused != "" {
		return nil, block.Errorf(block.Busy, "%s", w.cold.refused)
	}
	if w.cold.stalled != "" {
		out.Problems = append(out.Problems,
			&clusterpb.Problem{Severity: clusterpb.SeverityWarning, What: w.cold.stalled})
	}
	if _, known := w.cold.knows(out.Volumes[0]); known {
		left := w.cold.left[order.Volume]
		out.LeftChunks = &left
	}
	return &out, nil
}
