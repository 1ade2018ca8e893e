package scsi

import (
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Nexus is an I_T nexus, an initiator port that uses a target port. It corresponds to one session,
// and applies to all units that the session reaches.
type Nexus struct {
	// Initiator is the iSCSI name and the ISID of the initiator port, in the form used by its
	// TransportID: "iqn.1993-08.org.debian:01:abc,i,0x00023d000001".
	Initiator string
	// Port is the relative target port identifier, Group its port group.
	Port, Group uint16
	// TargetName is the iSCSI name of the target, for its SCSI name string.
	TargetName string
	// Tag is the target portal group tag.
	Tag uint16
}

// Config configures a Unit.
type Config struct {
	Device block.Device
	// Store keeps the persistent reservations. If it is nil, they are kept in memory.
	Store Store
	// Paths, if set, describes the unit's ports at several gateways.
	Paths Paths
	// Revision is reported by INQUIRY. It has at most 4 characters.
	Revision string
}

// Unit is a logical unit. mu guards the fields below it. It is not held during calls of the device.
type Unit struct {
	dev      block.Device
	ahead    prefetchSet
	paths    Paths // may be nil
	revision string
	res      *reservations
	stripes  stripeLocks

	// Abort aborts the tasks of the matching nexuses and returns when they have ended. PREEMPT AND ABORT uses it.
	// The parameter by is the nexus that sent that command; its own tasks are spared. Abort is optional, but must
	// not be assigned once the unit is in use.
	Abort func(by *Nexus, match func(*Nexus) bool)

	// clean is set while no nexus has a unit attention pending and nothing is reserved. Only then
	// may reads take the fast path.
	clean atomic.Bool

	mu     sync.Mutex
	nexus  map[*Nexus]*[]Code // pending unit attentions
	stale  map[*Nexus]bool    // the nexuses that existed when Lost was called
	mode   modeState
	copied map[*Nexus]copyResult
	stop   func()
	// leftovers are the ranges that unfinished writes from ended sessions may still modify: see changed.
	leftovers []byteRange
	// settling is a lock in the form of a single token. Settle holds it while waiting for the leftovers.
	settling chan struct{}
}

// maxAttentions limits the pending unit attentions of a nexus.
const maxAttentions = 16

// NewUnit returns a unit on top of cfg.Device. The caller still owns the device. ctx applies only to loading
// the reservations.
func NewUnit(ctx context.Context, cfg Config) (*Unit, error) {
	u := &Unit{dev: cfg.Device, paths: cfg.Paths, revision: cfg.Revision, nexus: map[*Nexus]*[]Code{},
		stale: map[*Nexus]bool{}, stripes: newStripes(), copied: map[*Nexus]copyResult{},
		settling: make(chan struct{}, 1)}
	u.ahead = newPrefetches()
	store := cfg.Store
	if store == nil {
		store = &MemoryStore{}
	}
	var err error
	if u.res, err = loadReservations(ctx, store); err != nil {
		return nil, err
	}
	u.stop = u.dev.NotifyResize(func(block.Geometry) { u.Attention(nil, attentionCapacity) })
	return u, nil
}

// Close cancels background prefetches and stops watching the device for size changes. It does not close
// the device.
func (u *Unit) Close() {
	u.ahead.close()
	u.stop()
}

// Device returns the device.
func (u *Unit) Device() block.Device { return u.dev }

// Attach registers a nexus, and queues the given unit attention for its first command.
func (u *Unit) Attach(n *Nexus, first Code) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.nexus[n] = &[]Code{first}
	u.clean.Store(false)
}

// Detach removes a nexus. Its reservation by RESERVE ends, but persistent reservations stay.
func (u *Unit) Detach(n *Nexus) {
	u.res.nexusLost(n)
	u.mu.Lock()
	defer u.mu.Unlock()
	delete(u.nexus, n)
	delete(u.stale, n)
	delete(u.copied, n)
	u.tidy()
}

// Attention queues a unit attention on each nexus, skipping the one passed as except.
func (u *Unit) Attention(except *Nexus, code Code) {
	u.attentionFor(code, func(n *Nexus) bool { return n != except })
}

func (u *Unit) attentionFor(code Code, wanted func(*Nexus) bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for n, q := range u.nexus {
		if wanted(n) && !slices.Contains(*q, code) && len(*q) < maxAttentions {
			*q = append(*q, code)
		}
	}
	u.tidy()
}

// tidy recomputes clean. mu must be locked.
func (u *Unit) tidy() {
	clean := !u.res.any()
	for _, q := range u.nexus {
		clean = clean && len(*q) == 0
	}
	u.clean.Store(clean)
}

// takeAttention removes and returns the oldest unit attention of a nexus.
func (u *Unit) takeAttention(n *Nexus) (Code, bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	q := u.nexus[n]
	if q == nil || len(*q) == 0 {
		return 0, false
	}
	code := (*q)[0]
	*q = slices.Delete(*q, 0, 1)
	u.tidy()
	return code, true
}

// Reset implements LOGICAL UNIT RESET: it ends a reservation by RESERVE, restores the mode
// parameters and informs all nexuses. The transport must have ended the unit's tasks before.
func (u *Unit) Reset() {
	u.res.reset()
	u.mu.Lock()
	u.mode = modeState{}
	u.tidy()
	u.mu.Unlock()
	u.Attention(nil, AttentionReset)
}

// Result is the outcome of a command. In holds the data of a read. It uses the memory of Request.In
// if that is large enough.
type Result struct {
	Status Status
	// Sense is set if Status is CheckCondition.
	Sense []byte
	In    []byte
	// Wanted is how many bytes of data the command would move if the initiator had offered enough.
	// Residuals are calculated from it.
	Wanted int64
}

// Request is a command from a transport.
type Request struct {
	CDB []byte
	// Out is the data that the initiator sent. Offered is how many bytes the initiator announced for the command.
	Out []byte
	// Buf, if set, holds Out, which must not change any more. The device may keep it.
	Buf     *payload.Buf
	Offered int64
	// In is memory for the data that goes to the initiator (see Unit.Buffer). The initiator accepts at most
	// Limit bytes.
	In    []byte
	Limit int64
	// Change, if set, is the context under which writes, trims and zeroing run once they have started. If this
	// context ends, their outcome is unknown: they may still take effect at any later time.
	Change context.Context
	// ReadOnly makes the unit appear write-protected, and refuses all that changes it for other nexuses.
	ReadOnly bool
}

// commandCall is one command that is running.
type commandCall struct {
	ctx     context.Context
	life    context.Context // see Request.Change
	u       *Unit
	n       *Nexus
	cdb     []byte
	out     []byte
	buf     *payload.Buf // holds out; may be nil
	offered int64
	in      []byte
	limit   int64
	r       Result

	readOnly bool
}

// DataOut returns how many bytes of data the command takes from the initiator. For an invalid
// command it returns 0.
func (u *Unit) DataOut(cdb []byte) int64 {
	c := find(cdb)
	if c == nil || c.out == nil || len(cdb) < c.length {
		return 0
	}
	return min(max(0, c.out(cdb, u.blockBytes())), MaxTransferBytes)
}

// Buffer returns how large Request.In should be, so that the transport can reserve the memory before the
// command runs. For a read that is the size of the data, but at most limit, the number of bytes that the
// initiator accepts. Commands that process their blocks piece by piece need a buffer too. All others need none:
// they allocate at most maxInBytes.
func (u *Unit) Buffer(cdb []byte, limit int64) int64 {
	if r, ok := readRange(cdb); ok {
		return min(int64(r.blocks)*u.blockBytes(), MaxTransferBytes, limit)
	}
	if c := find(cdb); c != nil && c.flags&pieces != 0 {
		return optimalBytes
	}
	return 0
}

// scratch returns n bytes of memory, from Request.In if that is large enough.
func (k *commandCall) scratch(n int64) []byte {
	if int64(cap(k.in)) < n {
		return make([]byte, n)
	}
	return k.in[:n]
}

func (u *Unit) blockBytes() int64 { return int64(u.dev.Geometry().LogicalBlockBytes) }

func (u *Unit) blocks() uint64 {
	g := u.dev.Geometry()
	return uint64(g.SizeBytes / int64(g.LogicalBlockBytes))
}

// lendPart is the most bytes that one loan (a block.Lent, memory borrowed from the device) covers. No loan crosses
// an offset that is a multiple of lendPart.
const lendPart = 64 << 10

// Memory tries to serve a READ command of n bytes from the device's cache in memory. It succeeds if all the data
// is there and nothing else prevents an immediate answer. It then appends the data to dst as loans, which the
// caller must release.
func (u *Unit) Memory(cdb []byte, n int, dst []block.Lent) ([]block.Lent, bool) {
	if !u.clean.Load() || !u.active() {
		return dst, false
	}
	r, ok := readRange(cdb)
	if !ok || r.protect != 0 || r.blocks == 0 {
		return dst, false
	}
	g := u.dev.Geometry()
	bs := int64(g.LogicalBlockBytes)
	blocks := uint64(g.SizeBytes / bs)
	if int64(r.blocks)*bs != int64(n) || n > MaxTransferBytes || r.lba > blocks || uint64(r.blocks) > blocks-r.lba {
		return dst, false
	}
	first := len(dst)
	for off := int64(r.lba) * bs; n > 0; {
		k := min(n, lendPart-int(off%lendPart))
		l, ok := u.dev.ReadMemory(off, k)
		if !ok {
			for _, l := range dst[first:] {
				l.Release()
			}
			return dst[:first], false
		}
		dst = append(dst, l)
		off, n = off+int64(k), n-k
	}
	return dst, true
}

// Limited reports whether the device may hold commands back to keep a rate.
func (u *Unit) Limited() bool { return u.dev.Geometry().Limits != block.Limits{} }

// Do runs a command. If ctx ends, reads are canceled, and so are writes that have not started. Do waits
// for writes that have started, so nothing is written after it returns, unless Request.Change ends.
func (u *Unit) Do(ctx context.Context, n *Nexus, q Request) Result {
	cdb := q.CDB
	k := &commandCall{ctx: ctx, life: q.Change, u: u, n: n, cdb: cdb, out: q.Out, buf: q.Buf, offered: q.Offered,
		in: q.In[:0], limit: q.Limit, readOnly: q.ReadOnly}
	if k.life == nil {
		k.life = ctx
	}
	c := find(cdb)
	switch {
	case c == nil || len(cdb) < c.length:
		code := ascInvalidOpcode
		if len(cdb) > 0 && hasActions(cdb[0]) {
			k.fail(invalidCDB(1))
			return k.r
		}
		k.fail(illegal(code))
		return k.r
	case c.flags&always == 0:
		if code, ok := u.takeAttention(n); ok {
			k.fail(attention(code))
			return k.r
		}
	}
	if q.ReadOnly && c.changes() {
		k.fail(senseData{key: keyProtect, code: ascWriteProtected, field: -1})
		return k.r
	}
	leave, ok := k.admit(c)
	if !ok {
		return k.r
	}
	defer leave()
	if k.barred(c) {
		return k.r
	}
	if cdb[c.control()]&0x04 != 0 { // NACA is set, but ACA is not supported
		k.fail(invalidCDB(c.control()))
		return k.r
	}
	if c.out != nil {
		k.r.Wanted = c.out(cdb, u.blockBytes())
	}
	if c.flags&(pieces|compound) != 0 || max(int64(len(q.Out)), q.Limit) > optimalBytes {
		held := block.HoldOf(ctx)
		k.ctx, k.life = block.WithHold(k.ctx, held), block.WithHold(k.life, held)
	}
	c.run(k)
	return k.r
}

// fail ends the command with CHECK CONDITION.
func (k *commandCall) fail(s senseData) {
	k.r.Status = CheckCondition
	k.r.Sense = s.appendTo(make([]byte, 0, SenseLen), k.u.descriptorSense())
	k.r.In = nil
	if k.r.Wanted > 0 && find(k.cdb) != nil && find(k.cdb).out == nil {
		k.r.Wanted = 0
	}
}

// failed ends the command with the status for an error of the device.
func (k *commandCall) failed(err error, lba uint64, write bool) {
	status, s := translate(err, lba, write)
	if status == CheckCondition {
		k.fail(s)
		return
	}
	k.r.Status = status
}

// readAt fills p with the bytes at off, in pieces that the device accepts.
func (k *commandCall) readAt(p []byte, off int64) error {
	for limit := k.u.dev.Geometry().MaxBytes; len(p) > 0; {
		n := min(len(p), limit)
		if err := k.u.dev.ReadAt(k.ctx, p[:n], off); err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// writeAt writes p at off, in pieces that the device accepts. The data is durable when it returns.
func (k *commandCall) writeAt(p []byte, off int64, f block.Flags) error {
	for limit := k.u.dev.Geometry().MaxBytes; len(p) > 0; {
		n := min(len(p), limit)
		if err := k.aborted(); err != nil {
			return err
		}
		var err error
		if b := k.buf; b != nil && n == b.Len() && &p[0] == &b.Bytes()[0] {
			err = k.u.dev.WriteBuf(k.life, b.Retain(), off, f)
		} else {
			err = k.u.dev.WriteAt(k.life, p[:n], off, f)
		}
		if err := k.changed(off, int64(n), err); err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// aborted returns an error if the command was aborted. It is called before each change.
func (k *commandCall) aborted() error {
	if err := k.ctx.Err(); err != nil {
		return block.Wrap(block.Canceled, err, "the command was aborted")
	}
	return nil
}

// zero makes the n bytes at off read as zeros. With unmap it also frees their space.
func (k *commandCall) zero(off, n int64, unmap bool) error {
	if err := k.aborted(); err != nil {
		return err
	}
	if unmap {
		return k.changed(off, n, k.u.dev.Trim(k.life, off, n, 0))
	}
	return k.changed(off, n, k.u.dev.WriteZeroes(k.life, off, n, 0))
}

// respond ends the command with p as data, cut to the allocation length of the CDB.
func (k *commandCall) respond(p []byte, allocated uint64) {
	if uint64(len(p)) > allocated {
		p = p[:allocated]
	}
	k.r.Wanted = int64(len(p))
	if int64(len(p)) > k.limit {
		p = p[:k.limit]
	}
	k.r.In = append(k.in, p...)
}

// list returns the parameter list. n is its length according to the CDB. The result is shorter if the initiator
// sent less.
func (k *commandCall) list(n uint64) []byte { return k.out[:min(uint64(len(k.out)), n)] }

func be16(p []byte) uint16 { return binary.BigEndian.Uint16(p) }
func be32(p []byte) uint32 { return binary.BigEndian.Uint32(p) }
func be64(p []byte) uint64 { return binary.BigEndian.Uint64(p) }
