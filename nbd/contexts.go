package nbd

import (
	"context"
	"fmt"
	"slices"

	"firn.io/firn/nbd/wire"
)

// ContextExports is an Exports whose exports may have metadata contexts besides base:allocation. The
// Backend of such an export implements [ContextMapper].
type ContextExports interface {
	Exports
	// Contexts returns the names of the export's additional contexts, such as qemu:dirty-bitmap:monday,
	// in any order. It is called only after Info has found the export.
	Contexts(ctx context.Context, export string) ([]string, error)
}

// ContextExtent is a run of bytes with the same flags in a metadata context.
type ContextExtent struct {
	Bytes int64
	// Flags are those that the context defines. For qemu:dirty-bitmap, 1 means changed.
	Flags uint32
}

// ContextMapper is a Backend with metadata contexts besides base:allocation.
type ContextMapper interface {
	// ContextExtents is like Mapper.Extents, for the context of that name.
	ContextExtents(ctx context.Context, name string, dst []ContextExtent, off, n int64,
		max int) ([]ContextExtent, error)
}

// metaContext is a metadata context that a client has selected. id is its number on the wire.
type metaContext struct {
	id   uint32
	name string
}

// baseContextID is the number of base:allocation on the wire. Other contexts get the numbers after it.
const baseContextID = 1

// contextsOf returns the metadata contexts of an export.
func contextsOf(ctx context.Context, e ContextExports, name string) (all []metaContext, err error) {
	info, err := e.Info(ctx, name)
	if err != nil {
		return nil, err
	}
	if info.Offers&OfferMap != 0 {
		all = append(all, metaContext{baseContextID, wire.BaseAllocation})
	}
	names, err := e.Contexts(ctx, name)
	for i, n := range names[:min(len(names), maxContexts-1)] {
		all = append(all, metaContext{baseContextID + 1 + uint32(i), n})
	}
	return all, err
}

// selected returns the contexts that the client has selected for the export it opened, without those that the
// Backend does not support.
func (h *handshake) selected() []metaContext {
	if h.contextsFor != h.name {
		return nil
	}
	_, more := h.entered.Backend.(ContextMapper)
	return slices.DeleteFunc(h.contexts, func(c metaContext) bool {
		if c.id == baseContextID {
			return h.entered.Info.Offers&OffersOf(h.entered.Backend)&OfferMap == 0
		}
		return !more
	})
}

// contextStatus is the answer for one metadata context.
type contextStatus struct {
	context uint32
	states  []wire.State
}

// statuses returns the extents of [off, off+n) in each of the given contexts. Each context gets at least one
// extent. The last parameter is an approximate limit on the number of extents in all contexts together.
func (t *resolvedBackend) statuses(ctx context.Context, contexts []metaContext, off, n int64,
	most int) ([]contextStatus, error) {
	out := make([]contextStatus, 0, len(contexts))
	most = max(1, most/len(contexts))
	for _, c := range contexts {
		var states []wire.State
		var err error
		if c.id == baseContextID {
			states, err = t.states(ctx, off, n, most)
		} else {
			states, err = t.contextStates(ctx, c.name, off, n, most)
		}
		if err != nil {
			return nil, err
		}
		out = append(out, contextStatus{c.id, states})
	}
	return out, nil
}

func (t *resolvedBackend) contextStates(ctx context.Context, name string, off, n int64, most int) ([]wire.State,
	error) {
	extents, err := t.b.(ContextMapper).ContextExtents(ctx, name, nil, off, n, most)
	if err != nil {
		return nil, err
	}
	var states []wire.State
	for _, e := range extents {
		if e.Bytes <= 0 || n == 0 || len(states) == most {
			break
		}
		k := min(e.Bytes, n)
		states = append(states, wire.State{Length: uint64(k), Flags: uint64(e.Flags)})
		n -= k
	}
	if len(states) == 0 {
		return nil, fmt.Errorf("backend returned no extent at %d of %s", off, name)
	}
	return states, nil
}
