// Package grants keeps the access rules of one process: it gives those of the catalog to the process's authz.Guard,
// changes them, and has a copy on disk from which it repairs a catalog that was restored or lost (decision 35).
package grants

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// pollInterval is how often the catalog is asked for changes. The watch only makes them arrive sooner.
const pollInterval = 2 * time.Second

// Keeper owns the guard of a process. Only Guard may be called before Start.
type Keeper struct {
	log     *slog.Logger
	guard   *authz.Guard
	store   meta.Store
	cluster block.ClusterID
	copy    diskCopy
	// known is the merge of all that this process and its predecessors have seen.
	known atomic.Pointer[meta.Access]

	// turn is a lock that a caller can give up waiting for. It guards stored, and changes of known.
	turn   chan struct{}
	stored meta.StoredAccess
}

// New returns a keeper whose guard is open, and reports to audit.
func New(log *slog.Logger, audit func(authz.Event)) *Keeper {
	return &Keeper{log: log, guard: authz.NewGuard(authz.Rules{Mode: authz.Open}, time.Now, audit),
		turn: make(chan struct{}, 1)}
}

// Guard returns the guard that all doors of the process ask.
func (k *Keeper) Guard() *authz.Guard { return k.guard }

// Start gives the guard the rules on disk, and follows the catalog until stop is called. It does not wait for the
// catalog. dirs returns the folders that may hold the copy; the first one that can be written gets it.
func (k *Keeper) Start(store meta.Store, cluster block.ClusterID, dirs func() []string) (stop func()) {
	k.store, k.cluster = store, cluster
	known, damaged := k.copy.open(k.log, cluster, dirs)
	k.known.Store(&known)
	rules := known.Rules()
	if damaged && known.Equal(meta.Access{}) {
		rules.Mode = authz.Enforce // until the catalog shows any rule
	}
	k.guard.Set(rules)

	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { k.follow(ctx) })
	running.Go(func() { k.keepCopy(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

func (k *Keeper) follow(ctx context.Context) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	changed := make(chan struct{}, 1)
	defer l.Call(k.store.Watch(l, meta.AccessKey, func(meta.Notice) {
		select {
		case changed <- struct{}{}:
		default:
		}
	}))
	poll := time.NewTicker(pollInterval)
	defer poll.Stop()
	for failing := false; ; {
		err := k.Sync(ctx)
		if err != nil && !failing && ctx.Err() == nil && block.KindOf(err) != block.Unavailable {
			k.log.Warn("cannot read the access rules; the last ones stay in force", "err", err)
		}
		failing = err != nil && block.KindOf(err) != block.Unavailable
		select {
		case <-changed:
		case <-poll.C:
		case <-ctx.Done():
			return
		}
	}
}

// keepCopy has a goroutine of its own, so that a slow disk delays no revocation.
func (k *Keeper) keepCopy(ctx context.Context) {
	for {
		changed, last := k.guard.Changed(), ctx.Err() != nil
		var retry <-chan time.Time
		if !k.copy.save(k.known.Load) {
			retry = time.After(pollInterval)
		}
		if last {
			return
		}
		select {
		case <-changed:
		case <-retry:
		case <-ctx.Done():
		}
	}
}

func (k *Keeper) inTurn(ctx context.Context, fn func() error) error {
	select {
	case k.turn <- struct{}{}:
		defer func() { <-k.turn }()
		return fn()
	case <-ctx.Done():
		return block.Wrap(block.Unavailable, ctx.Err(), "waiting for the access rules from etcd")
	}
}

// learn merges what the catalog had into what is known, and returns the result.
func (k *Keeper) learn() (meta.Access, error) {
	known := *k.known.Load()
	if id := k.stored.Cluster.ID; !id.IsZero() && id != k.cluster {
		return known, block.Errorf(block.Invalid, "etcd now belongs to cluster %s, not to %s: check --etcd", id,
			k.cluster)
	}
	merged := known.Merge(k.stored.Access)
	if !merged.Equal(known) {
		k.known.Store(&merged)
		k.guard.Set(merged.Rules())
	}
	return merged, nil
}

// Sync returns once the guard has all changes that were made before the call. It also gives the catalog what that
// has forgotten.
func (k *Keeper) Sync(ctx context.Context) error {
	return k.inTurn(ctx, func() error {
		if err := k.stored.Refresh(ctx, k.store); err != nil {
			return err
		}
		known, err := k.learn()
		if err != nil {
			return err
		}
		lacking := !known.Equal(k.stored.Access)
		// A full etcd must not keep a server from starting. The next poll tries again.
		if done, _ := k.stored.Write(ctx, k.store, known); done && lacking {
			k.log.Warn("etcd had lost changes of the access rules; they were put back")
		}
		return nil
	})
}

// Change stores the entries that plan returns for the current rules, unless approve, which may be nil, refuses the
// rules that would result. Both may be called several times, and must not call the keeper. When Change returns, the
// guard of this process has the new rules.
func (k *Keeper) Change(ctx context.Context, plan func(authz.Rules) ([]meta.AccessEntry, error),
	approve func(authz.Rules) error) error {
	err := k.inTurn(ctx, func() error {
		err := k.stored.Change(ctx, k.store, func() (meta.Access, error) {
			known, err := k.learn()
			if err != nil {
				return known, err
			}
			entries, err := plan(k.guard.Policy().Rules())
			if err != nil {
				return known, err
			}
			if k.guard.Policy().Rules().Mode == authz.Enforce && known.Equal(meta.Access{}) {
				known, _ = known.With(time.Now(), meta.ModeEntry(authz.Enforce)) // see Start; a mode has no limit
			}
			next, err := known.With(time.Now(), entries...)
			if err == nil && approve != nil {
				err = approve(next.Rules())
			}
			return next, err
		})
		if err == nil {
			_, err = k.learn()
		}
		return err
	})
	if err == nil {
		k.copy.save(k.known.Load)
	}
	return err
}

// Put stores entries, whatever the current rules are.
func (k *Keeper) Put(ctx context.Context, entries ...meta.AccessEntry) error {
	return k.Change(ctx, Entries(entries...), nil)
}

// Entries returns a plan for Change that does not depend on the current rules.
func Entries(entries ...meta.AccessEntry) func(authz.Rules) ([]meta.AccessEntry, error) {
	return func(authz.Rules) ([]meta.AccessEntry, error) { return entries, nil }
}

// Grant adds the grants that do not exist yet. It never undoes a revocation.
func (k *Keeper) Grant(ctx context.Context, grants ...authz.Grant) error {
	var entries []meta.AccessEntry
	for _, g := range grants {
		entries = append(entries, meta.GrantEntry(g))
	}
	return k.Put(ctx, entries...)
}

// Removals returns the entries that remove the grants for which match is true.
func Removals(rules authz.Rules, match func(authz.Grant) bool) (out []meta.AccessEntry) {
	for _, g := range rules.Grants {
		if match(g) {
			out = append(out, meta.GrantEntry(g).Removal())
		}
	}
	return out
}
