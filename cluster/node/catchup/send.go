package catchup

import (
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/payload"
)

// Limits for filling other nodes' replicas from this node's (C3).
const (
	// maxViews bounds the open views of the replicas on one disk. The limit is per disk, because views
	// on a hung disk stay open.
	maxViews = 4
	// maxViewCalls bounds the unanswered requests of one view.
	maxViewCalls = 16
	// viewIdle is how long a view may go without requests before it is closed.
	viewIdle = 15 * time.Second
	// viewAge is the maximum age of a view. An open view keeps old state in the index. It also
	// prevents the reuse of all segments of its disk that have become free since it was opened.
	viewAge = 10 * time.Minute
	// viewShort is the age at which a view is closed if its disk is short of segments. The receiving node
	// keeps its progress, and continues with another view.
	viewShort = 5 * time.Second
	// roomWait is how long a new view waits for its disk to free the room that clients write to while it is open.
	// Closing views sooner instead could starve a copy, which ends only by a whole pass through one view.
	roomWait = 2 * time.Second
)

// Sender holds the views of this node's replicas that other nodes are reading.
type Sender struct {
	cfg      Config
	stopping bool
	open     map[uint64]*pinnedView
	onDisk   map[Disk]int // number of views, including those that are being opened or released
	last     uint64
	budget   pace.Budget // rate limit for the data sent from all views
}

// pinnedView is one replica's state at one index, pinned for one reader.
type pinnedView struct {
	id          uint64
	rep         Replica
	reader      block.ReplicaID
	state       *index.View
	unpin       func()
	since, used clock.Instant
	calls       int // requests being answered
	paced       int // requests waiting for their turn; they hold no resources
	gone        bool
}

// NewSender returns a Sender without views.
func NewSender(cfg Config) *Sender {
	return &Sender{cfg: cfg, open: make(map[uint64]*pinnedView), onDisk: make(map[Disk]int)}
}

// Uses reports whether the disk has a view.
func (s *Sender) Uses(d Disk) bool { return s.onDisk[d] > 0 }

// Request handles a request from a replica on another node.
func (s *Sender) Request(p transport.Peer, header []byte) {
	q := new(wire.CopyRequest)
	if wire.DecodeCopyRequest(header, q) != nil {
		return
	}
	switch v := s.open[q.View]; {
	case q.Kind == wire.CopyOpen:
		s.begin(p, q)
	case v == nil || v.rep.Key().Group != q.Group:
		if q.Kind != wire.CopyClose {
			s.respond(p, &wire.CopyResponse{ID: q.ID, Status: wire.CopyGone}, nil)
		}
	case q.Kind == wire.CopyClose:
		s.end(v)
	case v.calls+v.paced >= maxViewCalls:
		s.respond(p, &wire.CopyResponse{ID: q.ID, Status: wire.CopyBusy}, nil)
	case q.Kind == wire.CopyScan:
		s.scan(p, v, q)
	default:
		s.data(p, v, q)
	}
}

func (s *Sender) respond(p transport.Peer, a *wire.CopyResponse, bufs []*payload.Buf) {
	p.Send(transport.Data,
		transport.Message{Type: transport.TypeCopied, Header: wire.AppendCopyResponse(nil, a), Payloads: bufs})
}

// begin opens a view, once a checkpoint holds everything that the replica has applied.
func (s *Sender) begin(p transport.Peer, q *wire.CopyRequest) {
	rep := s.cfg.Node.Replica(q.Group)
	able := func() bool {
		if s.stopping || s.cfg.Node.Replica(q.Group) != rep || rep == nil || rep.Group() == nil ||
			rep.Group().Err() != nil || rep.Disk().Failed() {
			return false
		}
		applied, _ := rep.State().Applied()
		return applied >= q.At && rep.Key().Replica != q.Replica
	}
	refuse := func(st wire.CopyStatus) { s.respond(p, &wire.CopyResponse{ID: q.ID, Status: st}, nil) }
	switch {
	case !able():
		refuse(wire.CopyUnable)
		return
	case s.onDisk[rep.Disk()] >= maxViews || s.saturated():
		refuse(wire.CopyBusy)
		return
	}
	d := rep.Disk()
	s.onDisk[d]++
	unable := func() {
		s.onDisk[d]--
		refuse(wire.CopyUnable)
	}
	pin := func() {
		state := rep.State().View()
		if state == nil {
			unable()
			return
		}
		s.last++
		now := s.cfg.Loop.Now()
		v := &pinnedView{id: s.last, rep: rep, reader: q.Replica, state: state, unpin: d.Log().Pin(),
			since: now, used: now}
		s.open[v.id] = v
		s.cfg.Counters.CopyViews++
		s.respond(p, &wire.CopyResponse{ID: q.ID, Status: wire.CopyOK, View: v.id,
			Bytes: uint64(rep.State().DataBytes())}, nil)
	}
	checkpoint := func() {
		if !able() {
			unable()
			return
		}
		rep.Checkpoint(func(err error) {
			if err != nil || !able() {
				unable()
				return
			}
			pin()
		})
	}
	s.awaitRoom(d, roomWait, func() {
		switch {
		case !able():
			unable()
		case rep.State().Unmerged():
			d.WhenIdle(checkpoint)
		default:
			pin()
		}
	})
}

// awaitRoom runs fn once the disk is ready for a view's pin, or no time is left.
func (s *Sender) awaitRoom(d Disk, left time.Duration, fn func()) {
	if left <= 0 || s.stopping || d.Failed() || !d.Log().ExpectPin() {
		fn()
		return
	}
	s.cfg.Loop.After(s.cfg.Maintenance, func() { s.awaitRoom(d, left-s.cfg.Maintenance, fn) })
}

// read runs a view's blocking read off the Loop.
func (s *Sender) read(v *pinnedView, work, done func()) {
	v.calls++
	v.rep.Disk().Load(work, func() {
		v.calls--
		v.used = s.cfg.Loop.Now()
		done()
		if v.gone && v.calls == 0 {
			s.release(v)
		}
	})
}

func (s *Sender) scan(p transport.Peer, v *pinnedView, q *wire.CopyRequest) {
	a := &wire.CopyResponse{ID: q.ID, View: v.id, Status: wire.CopyOK}
	var err error
	s.read(v, func() {
		var recs []index.Record
		recs, a.Next, err = v.state.Scan(q.From, q.To, wire.MaxCopyScanBytes)
		for _, r := range recs {
			a.Records = append(a.Records, wire.CopyRecord(r))
		}
	}, func() {
		if err != nil {
			v.rep.Logger().Warn("cannot read the index for a replica that is being filled", "err", err)
			a = &wire.CopyResponse{ID: q.ID, Status: wire.CopyFailed}
		}
		s.respond(p, a, nil)
	})
}

// data reads blocks and sends them, within the rate limit.
func (s *Sender) data(p transport.Peer, v *pinnedView, q *wire.CopyRequest) {
	blocks := 0
	for i := range q.Runs {
		blocks += int(q.Runs[i].Count)
	}
	v.paced++
	s.cfg.Loop.After(s.delay(int64(blocks)*block.Size), func() {
		v.paced--
		if v.gone {
			s.respond(p, &wire.CopyResponse{ID: q.ID, Status: wire.CopyGone}, nil)
			return
		}
		buf := payload.ForSending(blocks * block.Size)
		log := v.rep.Disk().Log()
		var bad int
		var err error
		s.read(v, func() { bad, err = readCopy(v.state, log, q.Runs, buf.Bytes()) }, func() {
			if err != nil {
				buf.Release()
				s.cfg.Counters.CopyCorrupt++
				r := &q.Runs[bad]
				if blocks, ok := v.rep.State().Extent(r.Key, r.Skip, r.Count); ok {
					v.rep.Suspect(blocks)
				}
				v.rep.Logger().Warn("cannot read blocks for a replica that is being filled", "err", err)
				s.respond(p, &wire.CopyResponse{ID: q.ID, Status: wire.CopyFailed}, nil)
				return
			}
			s.cfg.Counters.CopyBytesOut += uint64(buf.Len())
			s.respond(p, &wire.CopyResponse{ID: q.ID, View: v.id, Status: wire.CopyOK, Bytes: s.share(v.rep.Disk())},
				[]*payload.Buf{buf})
		})
	})
}

// readCopy reads runs of a view into dst, one behind the other, and checks them. Neighbours on the disk share
// a read, and scattered runs are read in parallel. If it fails, it also returns the index of a bad run. It blocks.
func readCopy(state *index.View, log *seglog.Log, runs []wire.CopyRun, dst []byte) (bad int, err error) {
	type piece struct {
		at     seglog.Location
		data   []byte
		crcs   []uint32
		failed bool
	}
	var pieces []piece
	var reads []int // the first piece of each read
	var next seglog.Location
	for i, r := range runs {
		at, crcs, err := state.Locate(r.Key, r.Skip, r.Count)
		if err != nil {
			return i, err
		}
		if at != next || at.Block == 0 {
			reads = append(reads, i)
		}
		next = seglog.Location{Segment: at.Segment, Block: at.Block + uint16(len(crcs))}
		pieces = append(pieces, piece{at: at, data: dst[:len(crcs)*block.Size], crcs: crcs})
		dst = dst[len(crcs)*block.Size:]
	}
	reads = append(reads, len(pieces))
	err = log.ReadEach(len(reads)-1, func(k int) (err error) {
		part, bytes := pieces[reads[k]:reads[k+1]], 0
		for i := range part {
			bytes += len(part[i].data)
		}
		unread := log.ReadBlocks(part[0].at, part[0].data[:bytes]) != nil
		for i := 0; i < len(part) && err == nil; i++ {
			p := &part[i]
			if unread { // find the run with the bad sector
				err = log.ReadBlocks(p.at, p.data)
			}
			if err == nil && block.FirstBadCRC(p.crcs, p.data) >= 0 {
				err = block.Errorf(block.Corrupt, "%d blocks at %d.%d of the log fail their checksums",
					len(p.crcs), p.at.Segment, p.at.Block)
			}
			p.failed = err != nil
		}
		return err
	})
	return slices.IndexFunc(pieces, func(p piece) bool { return p.failed }), err
}

// Maintain closes views that are idle or too old, and those whose disk has failed or is short of segments.
func (s *Sender) Maintain(now clock.Instant) {
	for _, id := range slices.Sorted(maps.Keys(s.open)) {
		v := s.open[id]
		d, age := v.rep.Disk(), now.Sub(v.since)
		switch {
		case d.Failed(), age >= viewAge, v.calls+v.paced == 0 && now.Sub(v.used) >= viewIdle,
			age >= viewShort && d.Log().Shortage():
			s.end(v)
		case d.Log().StalledByPin() && v.rep.Balancing(v.reader):
			// Leaders stop keeping entries for this disk before viewShort. Balance is not worth degraded groups.
			s.end(v)
		default:
			d.Log().ExpectPin()
		}
	}
}

// end closes a view. Its resources are released once no read uses them.
func (s *Sender) end(v *pinnedView) {
	delete(s.open, v.id)
	v.gone = true
	if v.calls == 0 {
		s.release(v)
	}
}

// CloseViews closes the views of one replica.
func (s *Sender) CloseViews(rep Replica) {
	for _, id := range slices.Sorted(maps.Keys(s.open)) {
		if v := s.open[id]; v.rep == rep {
			s.end(v)
		}
	}
}

// Stop closes all views, and prevents new ones.
func (s *Sender) Stop() {
	s.stopping = true
	for _, id := range slices.Sorted(maps.Keys(s.open)) {
		s.end(s.open[id])
	}
}

func (s *Sender) release(v *pinnedView) {
	s.onDisk[v.rep.Disk()]--
	v.unpin()
	v.state.Release()
	v.rep.Disk().Log().Poke()
}
