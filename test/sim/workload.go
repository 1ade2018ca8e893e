package sim

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/test/stamp"
)

// slowOperation is the duration above which an operation is logged.
const slowOperation = 2 * time.Second

// workload keeps operations in flight on one volume and checks every read. Several attachments may
// believe at the same time that they have the volume. Stalls are measured on the World's clock, not on a
// machine's skewed clock.
type workload struct {
	c       *Cluster
	history *stamp.History
	linear  *linear

	inFlight map[*operation]struct{}
	open     []change // unanswered changes, in order; they may still take effect
	ended    uint64
	failed   uint64        // ended operations that failed with an error that the function excused allows
	stall    time.Duration // longest duration of a successful operation
	fault    error
	trace    trace
	newest   *attachment // the last attachment that was exported
}

// change is a write, trim or resize of an attachment.
type change struct {
	by    *attachment
	write *stamp.Write
	note  *note
	begin clock.Instant
}

// trace is a running hash of the results and times of all operations.
type trace struct{ h uint64 }

func (t *trace) add(format string, args ...any) {
	f := fnv.New64a()
	fmt.Fprintf(f, "%016x ", t.h)
	fmt.Fprintf(f, format, args...)
	t.h = f.Sum64()
}

type operation struct {
	what  string
	by    *attachment
	begin clock.Instant
	// abandon tells the history that no answer will come.
	abandon func()
}

func newWorkload(c *Cluster, id block.VolumeID) *workload {
	return &workload{c: c, history: stamp.NewHistory(id), linear: newLinear(), inFlight: map[*operation]struct{}{}}
}

// exported records a new attachment. Operations that older attachments had in flight take no effect
// from now on, because a later fence is committed in every group. There is one exception: after the
// metadata were restored from a backup, an older attachment that is still alive may take a new
// epoch and send its pending operations again.
func (w *workload) exported(now *attachment) {
	w.newest = now
	kept := w.open[:0]
	for _, ch := range w.open {
		if ch.by == now || w.c.restored && !ch.by.over {
			kept = append(kept, ch)
			continue
		}
		ch.write.Over()
		ch.note.over()
	}
	w.open = kept
}

// change begins a change of n sectors. The caller must pass the outcome of the change to the returned function.
func (w *workload) change(by *attachment, what string, from, n int64, p []byte) (op *operation, answered func(error)) {
	op = w.begin(by, what, from*stamp.SectorBytes, n*stamp.SectorBytes)
	wr := w.history.Begin(0, from, n, p)
	ch := change{by: by, write: wr, note: w.linear.write(from, n, wr.Seq(), p == nil), begin: op.begin}
	w.open = append(w.open, ch)
	op.abandon = wr.Unknown
	return op, func(err error) {
		w.end(op, err)
		if err != nil {
			wr.Unknown()
		}
		if by.over && err != nil || errors.Is(err, block.NoSpace) {
			return // until a later fence, a refused change may be retried and succeed
		}
		w.open = slices.DeleteFunc(w.open, func(o change) bool { return o.write == wr })
		if err != nil { // W4: an operation that has ended does not take effect later
			wr.Over()
			ch.note.over()
			return
		}
		wr.Acked()
		ch.note.end(0)
		if n := w.newest; n != by && !w.c.restored && ch.begin > n.since && w.fault == nil {
			w.fault = fmt.Errorf("fence: %s under epoch %d was acknowledged, and epoch %d was exported before it began",
				op.what, by.att.Owner().Epoch, n.att.Owner().Epoch)
		}
	}
}

// step starts one random operation. Operations may overlap: the volume decides their order, and the
// history accepts any order.
func (w *workload) step(a *attachment) {
	r := w.c.World.Rand()
	unit := int64(1)
	if r.IntN(3) > 0 {
		unit = 8 // most operations are on whole blocks
	}
	longest := int64(16)
	switch r.IntN(20) {
	case 0:
		longest = 512 // 256 KiB
	case 1:
		longest = 4096 // 2 MiB: several entries
	}
	sectors := a.volume.Geometry().SizeBytes / stamp.SectorBytes
	n := unit * (1 + r.Int64N(max(1, longest/unit)))
	n = min(n, sectors/unit*unit)
	from := r.Int64N((sectors-n)/unit+1) * unit
	dice := r.IntN(100)
	if dice < 25 || r.IntN(8) == 0 {
		from, n = hot(r, sectors)
	} else if dice < 45 {
		from = a.goOn(dice, from, n, sectors)
	} else if dice < 98 {
		from = w.warm(from, n, sectors) / unit * unit
	}

	switch {
	case dice < 45:
		w.read(a, "read", from, n, func(error) {})
	case dice < 92:
		p := make([]byte, n*stamp.SectorBytes)
		_, answered := w.change(a, "write", from, n, p)
		a.volume.WriteAsync(w.caller(), p, from*stamp.SectorBytes, answered)
	default:
		if dice >= 98 { // a trim of whole chunks
			n = min(sectors-from, n+r.Int64N(2*block.ChunkBytes/stamp.SectorBytes))
		}
		_, answered := w.change(a, "zero", from, n, nil)
		a.volume.ZeroAsync(w.caller(), from*stamp.SectorBytes, n*stamp.SectorBytes, answered)
	}
}

// warm relocates a change into the currently active region of the volume. That region moves over time, so
// the data that it leaves behind becomes cold.
func (w *workload) warm(from, n, sectors int64) int64 {
	const part = 6 << 20 / stamp.SectorBytes
	if n > part || sectors <= part {
		return from
	}
	turn := int64(w.c.since(w.c.World.Now()) / (4 * coldAfter))
	return min((turn*part/2)%sectors+from%part, sectors-n)
}

// caller returns the context of a change. With Options.GiveUp, one caller in ten soon gives up.
func (w *workload) caller() context.Context {
	r := w.c.World.Rand()
	if !w.c.opt.GiveUp || r.IntN(10) > 0 {
		return w.c.ctx
	}
	ctx, giveUp := context.WithCancel(w.c.ctx)
	w.c.World.At(w.c.World.Now().Add(time.Duration(r.Int64N(int64(2*time.Second)))), giveUp)
	return ctx
}

// read reads n sectors and checks them.
func (w *workload) read(a *attachment, what string, from, n int64, done func(error)) {
	op := w.begin(a, what, from*stamp.SectorBytes, n*stamp.SectorBytes)
	rd := w.history.BeginRead(from)
	notes := w.linear.read(from, n)
	op.abandon = rd.Failed
	a.readNear(from*stamp.SectorBytes, int(n*stamp.SectorBytes), func(p []byte, err error) {
		w.end(op, err)
		switch {
		case errors.Is(err, block.Corrupt):
			rd.Failed()
			w.judge(op, err) // a majority has a good copy of each block
		case err != nil:
			rd.Failed()
		default:
			w.judge(op, rd.Check(p))
			notes.end(from, p)
		}
		done(err)
	})
}

// abandon ends the operations that a dead process had in flight, without an answer.
func (w *workload) abandon(dead *process) {
	for op := range w.inFlight {
		if op.by.process == dead {
			op.abandon()
			delete(w.inFlight, op)
		}
	}
}

func (w *workload) begin(by *attachment, what string, off, n int64) *operation {
	op := &operation{what: fmt.Sprintf("%s of %d bytes at %d", what, n, off), by: by, begin: w.c.World.Now()}
	w.inFlight[op] = struct{}{}
	return op
}

// inFlightOf returns the number of operations in flight on one attachment.
func (w *workload) inFlightOf(a *attachment) (n int) {
	for op := range w.inFlight {
		if op.by == a {
			n++
		}
	}
	return n
}

func (w *workload) end(op *operation, err error) {
	delete(w.inFlight, op)
	w.ended++
	took := w.c.World.Now().Sub(op.begin)
	switch {
	case err == nil:
		w.stall = max(w.stall, took)
	case op.by.leaving && !op.by.forced && errors.Is(err, block.Canceled) && !errors.Is(err, context.Canceled) &&
		err != errNotNow && w.fault == nil:
		w.fault = fmt.Errorf("hand-over: %s, begun at %v, was not waited for: %w", op.what, w.c.since(op.begin), err)
	case !excused(err) && w.fault == nil:
		w.fault = fmt.Errorf("error: %s, begun at %v: %w", op.what, w.c.since(op.begin), err)
	default:
		w.failed++
	}
	if took > slowOperation {
		w.c.logf("%s took %v (%v)", op.what, took, err)
	}
	w.trace.add("%d %s %d %v", w.c.World.Now(), op.what, took, err)
}

// excused reports whether faults may make an operation fail with err. Any other error fails the
// run. That includes Unavailable, because a volume waits instead of returning it.
func excused(err error) bool {
	switch block.KindOf(err) {
	case block.Canceled, block.Fenced, block.NoSpace, block.OutOfRange,
		block.Busy: // a shrink while a snapshot is being taken
		return true
	}
	return false
}

func (w *workload) judge(op *operation, err error) {
	if err != nil && w.fault == nil {
		w.fault = fmt.Errorf("%s, begun at %v: %w", op.what, w.c.since(op.begin), err)
	}
}

// verify reads the whole volume once, piece by piece.
func (w *workload) verify(a *attachment, done func()) {
	const piece = 2048 // sectors: 1 MiB
	sectors := a.volume.Geometry().SizeBytes / stamp.SectorBytes
	var next func(from int64)
	next = func(from int64) {
		if from >= sectors || a.over || a.leaving {
			done()
			return
		}
		n := min(piece, sectors-from)
		w.read(a, "last read", from, n, func(err error) {
			if err != nil && !a.over && w.fault == nil {
				w.fault = fmt.Errorf("last read at %d: %w", from*stamp.SectorBytes, err)
			}
			next(from + n)
		})
	}
	next(0)
}
