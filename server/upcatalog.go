package server

import (
	"context"
	"errors"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// dropDamaged carries out --drop-damaged, and reports whether a record has gone.
func (s *upServer) dropDamaged(ctx context.Context) (some bool, _ error) {
	for _, key := range s.cfg.DropDamaged {
		var dropped bool
		err := s.process.Progress.Waiting(ctx, "dropping a damaged record", func(ctx context.Context) error {
			return daemon.AwaitReady(ctx, func(ctx context.Context) (err error) {
				dropped, err = meta.DropRecord(ctx, s.store, key)
				return err
			})
		})
		switch {
		case err != nil:
			return some, err
		case dropped:
			some = true
			s.parts.Log.Warn("a damaged record of the catalog was dropped", "key", key)
		default:
			s.parts.Log.Warn("--drop-damaged names no damaged record, and has no effect", "key", key)
		}
	}
	return some, nil
}

// scrubAtStart repairs the names of a single server's volumes before anything asks for them: --volume would create an
// empty volume in place of one that it does not find.
func (s *upServer) scrubAtStart(ctx context.Context) error {
	found, err := meta.Scrub(ctx, s.store, false)
	for _, key := range found.Damaged {
		s.parts.Log.Error("a record of the catalog is damaged: restore etcd, or give the record up with --drop-damaged", "key", key)
	}
	if err == nil {
		found.LogRepairs(s.parts.Log)
	} else if errors.Is(err, block.NoSpace) { // the gateway tries again
		return nil
	}
	return err
}
