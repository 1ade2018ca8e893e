package meta

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// Mem is an in-memory metadata server for tests and the simulator. It plays the part of the etcd
// cluster. Each process connects with its own MemClient, which can be cut off. Time comes from the
// given clock, and leases end when a call or a Tick finds them expired.
//
// Its behaviour depends only on its calls and its clock, so simulations can be replayed. It is safe
// for concurrent use.
type Mem struct {
	clock clock.Clock

	mu        sync.Mutex
	rev       Revision
	keys      map[string]KV
	leases    map[LeaseID]*memLease
	lastLease LeaseID
	watches   []*memWatch
	down      bool
}

type memLease struct {
	ttl time.Duration
	end clock.Instant
}

type memWatch struct {
	client  *MemClient
	loop    loop.Loop
	prefix  string
	fn      func(Notice)
	stopped bool // used only on the loop
}

// NewMem returns an empty server at revision 1.
func NewMem(c clock.Clock) *Mem {
	return &Mem{clock: c, rev: 1, keys: map[string]KV{}, leases: map[LeaseID]*memLease{}}
}

// Drive calls Tick periodically on l until that loop ends, so that watchers learn of expired leases in
// time. l is a loop set aside for the server, and Drive must be called on it.
func (m *Mem) Drive(l loop.Loop) {
	m.Tick()
	l.After(100*time.Millisecond, func() { m.Drive(l) })
}

// Tick ends expired leases.
func (m *Mem) Tick() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.expire()
}

// SetDown makes the server unavailable to all clients, or available again. While it is down no
// lease ends, and afterwards each one has its whole time to live again, as after a leader election in etcd.
func (m *Mem) SetDown(down bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.down == down {
		return
	}
	m.expire()
	m.down = down
	if !down {
		m.renewAll()
		m.resync(func(*memWatch) bool { return true })
	}
}

// MemBackup is a copy made by Backup.
type MemBackup struct {
	rev    Revision
	keys   map[string]KV
	leases map[LeaseID]time.Duration
}

// Backup copies the server's state.
func (m *Mem) Backup() MemBackup {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.expire()
	b := MemBackup{rev: m.rev, keys: maps.Clone(m.keys), leases: map[LeaseID]time.Duration{}}
	for id, l := range m.leases {
		b.leases[id] = l.ttl
	}
	return b
}

// Restore sets the server back to a backup, including its revision. Each lease is renewed for its full
// time to live. Ids of leases granted since the backup are not reused, because their holders still try
// to keep them alive. Etcd does not reuse them either, since its ids contain a time.
func (m *Mem) Restore(b MemBackup) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.rev, m.keys = b.rev, maps.Clone(b.keys)
	m.leases = map[LeaseID]*memLease{}
	for id, ttl := range b.leases {
		m.leases[id] = &memLease{ttl: ttl}
	}
	m.renewAll()
	m.resync(func(*memWatch) bool { return true })
}

// Damage changes the stored bytes of a key and its value without a new revision, as a bad disk does.
func (m *Mem) Damage(key string, change func(stored *KV)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	kv := m.keys[key]
	kv.Value = slices.Clone(kv.Value)
	change(&kv)
	delete(m.keys, key)
	m.keys[kv.Key] = kv
	m.resync(func(*memWatch) bool { return true })
}

func (m *Mem) renewAll() {
	now := m.clock.Now()
	for _, l := range m.leases {
		l.end = now.Add(l.ttl)
	}
}

// expire ends expired leases in the order of their expiry.
func (m *Mem) expire() {
	if m.down {
		return
	}
	now := m.clock.Now()
	var over []LeaseID
	for id, l := range m.leases {
		if l.end <= now {
			over = append(over, id)
		}
	}
	slices.SortFunc(over, func(a, b LeaseID) int {
		return cmp.Or(cmp.Compare(m.leases[a].end, m.leases[b].end), cmp.Compare(a, b))
	})
	for _, id := range over {
		m.endLease(id)
	}
}

func (m *Mem) endLease(id LeaseID) {
	delete(m.leases, id)
	var gone []string
	for k, kv := range m.keys {
		if kv.Lease == id {
			gone = append(gone, k)
		}
	}
	if len(gone) == 0 {
		return
	}
	slices.Sort(gone)
	m.rev++
	var changes []Change
	for _, k := range gone {
		delete(m.keys, k)
		changes = append(changes, Change{KV: KV{Key: k, Modified: m.rev}, Deleted: true})
	}
	m.notify(changes)
}

func (m *Mem) notify(changes []Change) {
	for _, w := range m.watches {
		if w.client.cut || w.client.deaf {
			continue
		}
		var part []Change
		for _, c := range changes {
			if strings.HasPrefix(c.KV.Key, w.prefix) {
				part = append(part, c)
			}
		}
		if len(part) > 0 {
			w.post(Notice{Changes: part})
		}
	}
}

func (m *Mem) resync(which func(*memWatch) bool) {
	for _, w := range m.watches {
		if which(w) && !w.client.cut && !w.client.deaf && !m.down {
			w.post(Notice{Resync: true})
		}
	}
}

func (w *memWatch) post(n Notice) {
	w.loop.Post(func() {
		if !w.stopped {
			w.fn(n)
		}
	})
}

// Call names a Store method, for fault injection.
type Call uint8

const (
	CallGet Call = iota
	CallList
	CallTxn
	CallGrant
	CallKeepAlive
	CallRevoke
)

// Fault is a fault injected into one call.
type Fault uint8

const (
	// NoFault runs the call normally.
	NoFault Fault = iota
	// Refuse fails the call with Unavailable before it has any effect.
	Refuse
	// LoseResponse runs the call, then fails it with Unavailable.
	LoseResponse
)

// MemClient is one process's connection to a Mem.
type MemClient struct {
	mem    *Mem
	cut    bool
	deaf   bool
	inject func(Call) Fault
}

var _ Store = (*MemClient)(nil)

// Client returns a new connection for a process.
func (m *Mem) Client() *MemClient { return &MemClient{mem: m} }

// SetCut disconnects the process from the server, which keeps running, or reconnects it.
func (c *MemClient) SetCut(cut bool) {
	c.mem.mu.Lock()
	defer c.mem.mu.Unlock()
	was := c.cut
	c.cut = cut
	if was && !cut {
		c.mem.resync(func(w *memWatch) bool { return w.client == c })
	}
}

// SetDeaf stops or resumes the delivery of watch notices to the process. Calls are still answered. This
// imitates a watch on an etcd member that lags, while other members still renew the process's lease.
func (c *MemClient) SetDeaf(deaf bool) {
	c.mem.mu.Lock()
	defer c.mem.mu.Unlock()
	was := c.deaf
	c.deaf = deaf
	if was && !deaf {
		c.mem.resync(func(w *memWatch) bool { return w.client == c })
	}
}

// Inject makes f choose a fault for each call; nil stops this. f is called with the server locked.
func (c *MemClient) Inject(f func(Call) Fault) {
	c.mem.mu.Lock()
	defer c.mem.mu.Unlock()
	c.inject = f
}

// do runs fn with the server locked, unless the call fails first.
func (c *MemClient) do(ctx context.Context, call Call, what string, fn func(m *Mem) error) error {
	if err := ctx.Err(); err != nil {
		return ctxError(err, what)
	}
	m := c.mem
	m.mu.Lock()
	defer m.mu.Unlock()
	away := block.Errorf(block.Unavailable, "%s: the metadata store does not answer", what)
	if m.down || c.cut {
		return away
	}
	fault := NoFault
	if c.inject != nil {
		fault = c.inject(call)
	}
	if fault == Refuse {
		return away
	}
	m.expire()
	if err := fn(m); err != nil {
		return err
	}
	if fault == LoseResponse {
		return away
	}
	return nil
}

func ctxError(err error, what string) error {
	if errors.Is(err, context.Canceled) {
		return block.Wrap(block.Canceled, err, "%s", what)
	}
	return block.Wrap(block.Unavailable, err, "%s: the metadata store does not answer", what)
}

func (m *Mem) get(key string) KV {
	if kv, ok := m.keys[key]; ok {
		return kv
	}
	return KV{Key: key}
}

// Get implements Store.
func (c *MemClient) Get(ctx context.Context, key string) (kv KV, err error) {
	err = c.do(ctx, CallGet, "read "+key, func(m *Mem) error { kv = m.get(key).Verified(); return nil })
	return kv, err
}

// List implements Store.
func (c *MemClient) List(ctx context.Context, prefix string) (kvs []KV, at Revision, err error) {
	if prefix == "" {
		return nil, 0, errNoPrefix
	}
	err = c.do(ctx, CallList, "list "+prefix, func(m *Mem) error {
		at = m.rev
		for k, kv := range m.keys {
			if strings.HasPrefix(k, prefix) {
				kvs = append(kvs, kv.Verified())
			}
		}
		slices.SortFunc(kvs, func(a, b KV) int { return cmp.Compare(a.Key, b.Key) })
		return nil
	})
	return kvs, at, err
}

// Txn implements Store.
func (c *MemClient) Txn(ctx context.Context, t Txn) (r TxnResult, err error) {
	if err := t.check(); err != nil {
		return TxnResult{}, err
	}
	err = c.do(ctx, CallTxn, "change the metadata", func(m *Mem) error {
		r.Succeeded = true
		for _, cond := range t.If {
			r.Succeeded = r.Succeeded && m.holds(cond)
		}
		ops := t.Then
		if !r.Succeeded {
			ops = t.Else
		}
		return m.run(ops, &r)
	})
	if err != nil {
		return TxnResult{}, err
	}
	return r, nil
}

func (m *Mem) holds(c Cond) bool {
	kv := m.get(c.key)
	switch c.kind {
	case condCreated:
		return kv.Created == c.revision
	case condModified:
		return kv.Modified == c.revision
	case condValue:
		return kv.Exists() && string(kv.Value) == string(c.value)
	case condPresent:
		return kv.Exists()
	}
	return false
}

func (m *Mem) run(ops []Op, r *TxnResult) error {
	for _, op := range ops {
		if _, ok := m.leases[op.lease]; op.lease != 0 && !ok {
			return block.Errorf(block.NotFound, "put %s: lease %d has ended", op.key, op.lease)
		}
	}
	next := m.rev + 1
	var changes []Change
	for _, op := range ops {
		old := m.get(op.key)
		switch op.kind {
		case opPut:
			kv := KV{Key: op.key, Value: op.stored(), Created: old.Created, Modified: next, Lease: op.lease}
			if !old.Exists() {
				kv.Created = next
			}
			m.keys[op.key] = kv
			changes = append(changes, Change{KV: kv.Verified()})
		case opDelete:
			if old.Exists() {
				delete(m.keys, op.key)
				changes = append(changes, Change{KV: KV{Key: op.key, Modified: next}, Deleted: true})
			}
		case opRead:
			r.Read = append(r.Read, old.Verified())
		}
	}
	if len(changes) > 0 {
		m.rev = next
		m.notify(changes)
	}
	r.Revision = m.rev
	return nil
}

// Grant implements Store.
func (c *MemClient) Grant(ctx context.Context, ttl time.Duration) (id LeaseID, err error) {
	err = c.do(ctx, CallGrant, "grant a lease", func(m *Mem) error {
		m.lastLease++
		id = m.lastLease
		ttl = (ttl + time.Second - 1).Truncate(time.Second)
		m.leases[id] = &memLease{ttl: ttl, end: m.clock.Now().Add(ttl)}
		return nil
	})
	if err != nil {
		return 0, err
	}
	return id, nil
}

// KeepAlive implements Store.
func (c *MemClient) KeepAlive(ctx context.Context, id LeaseID) error {
	return c.do(ctx, CallKeepAlive, "keep a lease alive", func(m *Mem) error {
		l, ok := m.leases[id]
		if !ok {
			return block.Errorf(block.NotFound, "lease %d has ended", id)
		}
		l.end = m.clock.Now().Add(l.ttl)
		return nil
	})
}

// Revoke implements Store.
func (c *MemClient) Revoke(ctx context.Context, id LeaseID) error {
	return c.do(ctx, CallRevoke, "revoke a lease", func(m *Mem) error {
		if _, ok := m.leases[id]; ok {
			m.endLease(id)
		}
		return nil
	})
}

// Watch implements Store.
func (c *MemClient) Watch(l loop.Loop, prefix string, fn func(Notice)) (stop func()) {
	m := c.mem
	w := &memWatch{client: c, loop: l, prefix: prefix, fn: fn}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watches = append(m.watches, w)
	if !c.cut && !c.deaf && !m.down {
		w.post(Notice{Resync: true})
	}
	return func() {
		w.stopped = true
		m.forget(func(o *memWatch) bool { return o == w })
	}
}

func (m *Mem) forget(which func(*memWatch) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watches = slices.DeleteFunc(m.watches, which)
}

// Close implements Store. It ends the client's watches. A process killed in the simulator never
// calls it; its loop drops later notices.
func (c *MemClient) Close() error {
	c.mem.forget(func(w *memWatch) bool { return w.client == c })
	return nil
}
