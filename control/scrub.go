package control

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

const (
	// scrubOrderTime bounds the wait for a node to store an order. It is asked every scrubPoll.
	scrubOrderTime = 5 * time.Second
	scrubPoll      = 50 * time.Millisecond
	// maxScrubFailures bounds the disks that an error names.
	maxScrubFailures = 8
)

// scrubAPI implements api.ScrubsServer.
type scrubAPI struct {
	api.UnimplementedScrubsServer
	*Server
}

// List implements api.ScrubsServer.
func (a scrubAPI) List(ctx context.Context, r *api.ScrubRequest) (*api.ScrubResponse, error) {
	return a.scrub(ctx, r.Disk, wire.ScrubShow)
}

// Start implements api.ScrubsServer.
func (a scrubAPI) Start(ctx context.Context, r *api.ScrubRequest) (*api.ScrubResponse, error) {
	return a.scrub(ctx, r.Disk, wire.ScrubStart)
}

// Pause implements api.ScrubsServer.
func (a scrubAPI) Pause(ctx context.Context, r *api.ScrubRequest) (*api.ScrubResponse, error) {
	return a.scrub(ctx, r.Disk, wire.ScrubPause)
}

// Resume implements api.ScrubsServer.
func (a scrubAPI) Resume(ctx context.Context, r *api.ScrubRequest) (*api.ScrubResponse, error) {
	return a.scrub(ctx, r.Disk, wire.ScrubResume)
}

// scrubOutcome is the state of a disk, and why it has not stored an order.
type scrubOutcome struct {
	disk *api.DiskScrub
	err  error
}

func (s *Server) scrub(ctx context.Context, disk string, order wire.ScrubOrder) (*api.ScrubResponse, error) {
	nodes, only, err := s.scrubTargets(ctx, disk)
	if err != nil {
		return nil, err
	}
	out := &api.ScrubResponse{}
	var first error
	var failures []string
	for _, o := range slices.Concat(together(nodes, func(n meta.NodeMeta) []scrubOutcome {
		return scrubOutcomes(n, only, order, s.orderScrub(ctx, n.ID, only, order))
	})...) {
		if out.Disks = append(out.Disks, o.disk); o.err != nil {
			first, failures = cmp.Or(first, o.err), append(failures, fmt.Sprintf("disk %s: %v", o.disk.Disk, o.err))
		}
	}
	switch {
	case order == wire.ScrubShow:
	case len(out.Disks) == 0:
		return nil, block.Errorf(block.NotFound, "no disk is in use; `firn status` lists the nodes")
	case first != nil:
		return nil, block.Errorf(block.KindOf(first), "done for %d of %d %s; repeat the command for the rest: %s",
			len(out.Disks)-len(failures), len(out.Disks), textfmt.Plural(len(out.Disks), "disk"),
			strings.Join(failures[:min(len(failures), maxScrubFailures)], "; "))
	}
	return out, nil
}

// scrubTargets returns all nodes, or the named disk and its node.
func (s *Server) scrubTargets(ctx context.Context, disk string) (nodes []meta.NodeMeta, only block.DiskID, err error) {
	if nodes, err = meta.ListNodes(ctx, s.store); err != nil || disk == "" {
		return nodes, only, err
	}
	if only, err = s.findDisk(ctx, disk); err != nil {
		return nil, only, err
	}
	for _, n := range nodes {
		for _, d := range n.Disks {
			if d.ID == only {
				return []meta.NodeMeta{n}, only, nil
			}
		}
	}
	return nil, only, block.Errorf(block.NotFound, "there is no disk %v; `firn status` lists them", only)
}

func (s *Server) queryScrubs(ctx context.Context, ids []block.NodeID, only block.DiskID,
	order wire.ScrubOrder) []nodeResponse[[]wire.DiskScrub] {
	return queryAll(ctx, s, ids, func(ctx context.Context, id block.NodeID, done func([]wire.DiskScrub, error)) {
		s.catalog.client.NodeScrub(ctx, id, only, order, done)
	})
}

// orderScrub gives a node an order, and waits a while for its disks to store it.
func (s *Server) orderScrub(ctx context.Context, id block.NodeID, only block.DiskID,
	order wire.ScrubOrder) nodeResponse[[]wire.DiskScrub] {
	for end := time.Now().Add(scrubOrderTime); ; {
		a := s.queryScrubs(ctx, []block.NodeID{id}, only, order)[0]
		wait := a.err != nil && !a.away && block.KindOf(a.err) == block.Unavailable
		if a.err == nil {
			order = wire.ScrubShow
			wait = slices.ContainsFunc(a.said, func(d wire.DiskScrub) bool { return d.Unsaved && d.Problem == "" })
		}
		if !wait || time.Now().After(end) {
			return a
		}
		select {
		case <-time.After(scrubPoll):
		case <-ctx.Done():
			return a
		}
	}
}

// scrubOutcomes returns the disks of a node's answer, and those that it should have had.
func scrubOutcomes(n meta.NodeMeta, only block.DiskID, order wire.ScrubOrder,
	a nodeResponse[[]wire.DiskScrub]) (out []scrubOutcome) {
	answered := map[block.DiskID]bool{}
	for _, d := range a.said {
		o := scrubOutcome{disk: presentScrub(n.ID, d)}
		switch {
		case d.Unsaved:
			o.err = block.Errorf(block.Unavailable, "it obeys only until node %d restarts, since it could not store that: %s",
				n.ID, cmp.Or(d.Problem, "the disk is too slow"))
		case d.Paused != (order == wire.ScrubPause):
			o.err = block.Errorf(block.Unavailable, "another command or a restart of node %d came between", n.ID)
		}
		out, answered[d.Disk] = append(out, o), true
	}
	for _, d := range n.Disks {
		if !answered[d.ID] && (d.ID == only || only == block.DiskID{} && !d.Absent && !d.Failed) {
			err := cmp.Or(a.err, error(block.Errorf(block.Unavailable, "it has failed or is missing; see `firn health`")))
			out = append(out, scrubOutcome{&api.DiskScrub{Node: uint32(n.ID), Disk: d.ID.String(),
				State: api.ScrubUnknown, Problem: err.Error()}, err})
		}
	}
	return out
}

func presentScrub(node block.NodeID, d wire.DiskScrub) *api.DiskScrub {
	state := api.ScrubSteady
	if d.Paused {
		state = api.ScrubPaused
	} else if d.Fast {
		state = api.ScrubFast
	}
	return &api.DiskScrub{Node: uint32(node), Disk: d.Disk.String(), State: state, Problem: d.Problem,
		PausedSince: d.PausedAt, CheckedBytes: d.Current.Bytes, TotalBytes: d.Current.Bytes + d.LeftBytes,
		LeftSeconds: d.LeftSeconds, Damaged: d.Current.Damaged, Passes: d.Passes, LastEnded: d.LastEnded,
		LastBytes: d.Last.Bytes, LastDamaged: d.Last.Damaged, Unrepaired: d.Lost}
}

// briefScrubs returns the disks of the nodes that answer, without estimates.
func (s *Server) briefScrubs(ctx context.Context, ids []block.NodeID) (out []*api.DiskScrub) {
	for i, a := range s.queryScrubs(ctx, ids, block.DiskID{}, wire.ScrubBrief) {
		for _, d := range a.said {
			out = append(out, presentScrub(ids[i], d))
		}
	}
	return out
}
