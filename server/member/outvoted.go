package member

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/server/etcd"
)

// doubtEtcd is the task that reports a member of etcd whose data differs from that of others (D2).
func (m *Member) doubtEtcd(context.Context) (doubt error) {
	_ = m.local.use(m.state().Roster.Etcd, func(e *etcd.Server) error { doubt = e.Doubt(); return nil })
	return doubt
}

func (l *localEtcd) trusted(of uint64) (yes bool) {
	_ = l.use(of, func(e *etcd.Server) error { yes = e.Trusted(); return nil })
	return yes
}

// outvoted reports whether this server's member of etcd must be made anew. It stays while it may have the only good
// copy of a record: the majority may be a single voter, or have been filled from a damaged leader.
func (m *Member) outvoted(ctx context.Context, of uint64) (bool, error) {
	if !errors.Is(m.doubtEtcd(ctx), etcd.ErrOutvoted) {
		return false, nil
	}
	var own meta.Findings
	if err := m.local.use(of, func(e *etcd.Server) (err error) { own, err = e.Inspect(ctx); return err }); err != nil {
		return false, err
	}
	theirs, _, err := m.store.List(ctx, meta.Root)
	for _, key := range meta.Inspect(theirs).Damaged {
		if !slices.Contains(own.Damaged, key) {
			return false, block.Errorf(block.Corrupt,
				"it is kept as it is, because the record %q is damaged at the voters, and not here: give the record up with `firn up --drop-damaged KEY`; or, to give up the voters instead, stop them and run `firn rescue` on that server", key)
		}
	}
	return err == nil, err
}
