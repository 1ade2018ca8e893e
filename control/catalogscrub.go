package control

import (
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// The pause between two scrubs of the catalog grows with its size.
const (
	catalogScrubEvery  = 20 * time.Second
	catalogScrubPerKey = 5 * time.Millisecond
)

// scrubCatalog checks all records of the catalog until ctx ends (D1). It adds missing checksums only once, because an
// older build that still runs would remove some of them again and again.
func (s *Server) scrubCatalog(ctx context.Context) {
	for addSums := true; ; {
		found, err := meta.Scrub(ctx, s.store, addSums)
		if found.Keys > 0 {
			s.damagedRecords.Store(new(found.Damaged))
		}
		if err == nil {
			addSums = false
			found.LogRepairs(s.log)
		} else if errors.Is(err, block.Corrupt) {
			s.log.Error("cannot scrub the catalog", "err", err)
		}
		select {
		case <-time.After(catalogScrubEvery + time.Duration(found.Keys)*catalogScrubPerKey):
		case <-ctx.Done():
			return
		}
	}
}

func (s *Server) catalogProblems() []*api.Problem {
	if keys := s.damagedRecords.Load(); keys != nil {
		return health.DamagedRecords(*keys)
	}
	return nil
}

// withCause adds why the catalog cannot be read to the problems of a partial status.
func withCause(problems []*api.Problem, err error) []*api.Problem {
	switch {
	case block.KindOf(err) != block.Corrupt:
		return append(problems, health.EtcdUnavailable(err))
	case slices.ContainsFunc(problems, func(p *api.Problem) bool { return p.Code == api.ProblemCatalogDamaged }):
		return problems
	}
	return append(problems, health.CatalogUnreadable(err))
}
