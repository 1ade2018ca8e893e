package vfs

import (
	"errors"
	"io"
	"math/rand/v2"
	"slices"

	"firn.io/firn/internal/block"
)

const (
	simSector = 512
	simPage   = 4096
)

// simData is the content of a simulated file. It has a page for each 4 KiB that ever held anything
// but zeros.
type simData struct {
	size        int64
	durableSize int64
	sizes       []int64 // lengths since the last sync, except the current one
	pages       map[int64]*filePage
	unsynced    map[int64]*filePage // the pages that Sync must process
}

// zeros is the durable content of a page that was never synced. It must not change.
var zeros [simPage]byte

// filePage is 4 KiB of a file: its durable content, and what was written over it. mask has one bit for
// each dirty sector. The arrays in the fields durable and before never change, because the disks that
// Crash returns share them.
type filePage struct {
	durable *[simPage]byte
	dirty   *[simPage]byte
	mask    uint8
	older   []pageVersion // overwritten versions of dirty sectors, unsynced
	// lost is data dropped by a failed sync. It is still readable, but never reaches the disk.
	lost     *[simPage]byte
	lostMask uint8
	// before holds the durable content as it was until the last sync that changed the page. It is kept only for
	// stale reads.
	before *[simPage]byte
}

type pageVersion struct {
	bytes [simPage]byte
	mask  uint8
}

// sector returns the current content of sector i.
func (p *filePage) sector(i int) []byte {
	at := i * simSector
	switch {
	case p.mask>>i&1 != 0:
		return p.dirty[at : at+simSector]
	case p.lostMask>>i&1 != 0:
		return p.lost[at : at+simSector]
	}
	return p.durable[at : at+simSector]
}

func (p *filePage) write(off int, b []byte) {
	first, last := off/simSector, (off+len(b)-1)/simSector
	var touched uint8
	for i := first; i <= last; i++ {
		touched |= 1 << i
	}
	if p.dirty == nil {
		p.dirty = new([simPage]byte)
	}
	if again := touched & p.mask; again != 0 {
		p.older = append(p.older, pageVersion{*p.dirty, again})
	}
	for _, i := range []int{first, last} {
		// Partly written sectors keep the rest of their old content.
		copy(p.dirty[i*simSector:(i+1)*simSector], p.sector(i))
	}
	copy(p.dirty[off:], b)
	p.mask |= touched
}

// sync makes those dirty sectors durable that are in the given mask.
func (p *filePage) sync(sectors uint8, keep bool) {
	if sectors &= p.mask; sectors == 0 {
		return
	}
	if keep {
		p.before = p.durable
	}
	next := p.dirty
	if p.mask &^= sectors; p.mask == 0 {
		p.dirty, p.older = nil, nil
	} else {
		rest := *next
		p.dirty = &rest
	}
	for i := range simPage / simSector {
		if sectors>>i&1 == 0 {
			copy(next[i*simSector:(i+1)*simSector], p.durable[i*simSector:])
		}
	}
	for i := range p.older {
		p.older[i].mask &^= sectors
	}
	p.durable = next
	p.lostMask &^= sectors
}

// survive returns the content after a crash: for each dirty sector, any of its versions or the
// durable content. With a nil r it returns the durable content.
func (p *filePage) survive(r *rand.Rand) *[simPage]byte {
	if p.mask == 0 || r == nil {
		return p.durable
	}
	out := *p.durable
	for i := range simPage / simSector {
		if p.mask>>i&1 == 0 {
			continue
		}
		at := i * simSector
		var versions [][]byte
		for k := range p.older {
			if p.older[k].mask>>i&1 != 0 {
				versions = append(versions, p.older[k].bytes[at:at+simSector])
			}
		}
		versions = append(versions, p.dirty[at:at+simSector])
		if k := r.IntN(len(versions) + 1); k < len(versions) {
			copy(out[at:at+simSector], versions[k])
		}
	}
	return &out
}

// stale replaces b, which was just read at off, with the older version of that data.
func (d *simData) stale(b []byte, off int64) {
	for done := 0; done < len(b); {
		i, at := (off+int64(done))/simPage, int((off+int64(done))%simPage)
		step := min(len(b)-done, simPage-at)
		if p := d.pages[i]; p != nil && p.before != nil {
			copy(b[done:done+step], p.before[at:])
		} else {
			clear(b[done : done+step])
		}
		done += step
	}
}

func (d *simData) page(i int64) *filePage {
	p := d.pages[i]
	if p == nil {
		if d.pages == nil {
			d.pages = make(map[int64]*filePage)
		}
		p = &filePage{durable: &zeros}
		d.pages[i] = p
	}
	return p
}

func isZero(b []byte) bool {
	for _, x := range b {
		if x != 0 {
			return false
		}
	}
	return true
}

func (d *simData) read(b []byte, off int64) int {
	n := int(max(0, min(int64(len(b)), d.size-off)))
	for done := 0; done < n; {
		i, at := (off+int64(done))/simPage, int((off+int64(done))%simPage)
		step := min(n-done, simPage-at)
		if p := d.pages[i]; p == nil {
			clear(b[done : done+step])
		} else {
			for k := done; k < done+step; {
				o := at + k - done
				sector := p.sector(o / simSector)
				k += copy(b[k:done+step], sector[o%simSector:])
			}
		}
		done += step
	}
	return n
}

func (d *simData) write(b []byte, off int64) {
	for done := 0; done < len(b); {
		i, at := (off+int64(done))/simPage, int((off+int64(done))%simPage)
		step := min(len(b)-done, simPage-at)
		piece := b[done : done+step]
		if d.pages[i] != nil || !isZero(piece) {
			p := d.page(i)
			p.write(at, piece)
			d.mark(i, p)
		}
		done += step
	}
}

func (d *simData) mark(i int64, p *filePage) {
	if d.unsynced == nil {
		d.unsynced = make(map[int64]*filePage)
	}
	d.unsynced[i] = p
}

func (d *simData) resize(n int64) {
	if n == d.size {
		return
	}
	d.sizes = append(d.sizes, d.size)
	if n < d.size {
		// The removed part reads as zero if the file grows again.
		for i, p := range d.pages {
			if end := n - i*simPage; end < simPage {
				at := int(max(0, end))
				p.write(at, make([]byte, simPage-at))
				d.mark(i, p)
			}
		}
	}
	d.size = n
}

func (d *simData) sync(keep bool) {
	for _, p := range d.unsynced {
		p.sync(0xff, keep)
	}
	d.unsynced = nil
	d.durableSize, d.sizes = d.size, nil
}

// syncRange makes the sectors of [from, to) durable, and enough of the length to read them.
func (d *simData) syncRange(from, to int64, keep bool) {
	if from == to {
		return
	}
	for i := from / simPage; i*simPage < to; i++ {
		p := d.unsynced[i]
		if p == nil {
			continue
		}
		first, last := max(0, from-i*simPage)/simSector, (min(simPage, to-i*simPage)-1)/simSector
		if p.sync(uint8(0xff)<<first&(uint8(0xff)>>(7-last)), keep); p.mask == 0 {
			delete(d.unsynced, i)
		}
	}
	d.durableSize = max(d.durableSize, to)
	for i := range d.sizes {
		d.sizes[i] = max(d.sizes[i], to)
	}
}

// failSync drops the unsynced data. It stays readable, and later syncs ignore it.
func (d *simData) failSync() {
	for _, p := range d.unsynced {
		if p.lost == nil {
			p.lost = new([simPage]byte)
		}
		for i := range simPage / simSector {
			if p.mask>>i&1 != 0 {
				copy(p.lost[i*simSector:(i+1)*simSector], p.sector(i))
			}
		}
		p.lostMask |= p.mask
		p.dirty, p.mask, p.older = nil, 0, nil
	}
	d.unsynced = nil
}

// survive returns the content after a crash.
func (d *simData) survive(r *rand.Rand) simData {
	out := simData{size: d.durableSize}
	if r != nil && (len(d.sizes) > 0 || d.size != d.durableSize) {
		all := append(slices.Clone(d.sizes), d.size, d.durableSize)
		out.size = all[r.IntN(len(all))]
	}
	out.durableSize = out.size
	indexes := make([]int64, 0, len(d.pages))
	for i := range d.pages {
		indexes = append(indexes, i)
	}
	slices.Sort(indexes)
	for _, i := range indexes {
		left := d.pages[i].survive(r)
		if end := out.size - i*simPage; end < simPage {
			cut := *left
			clear(cut[max(0, end):])
			left = &cut
		}
		if left != &zeros {
			out.page(i).durable = left
		}
	}
	return out
}

func (d *simData) corrupt(off, n int64) {
	for o := off; o < off+n; o++ {
		p := d.page(o / simPage)
		k := int(o % simPage)
		switch i := k / simSector; {
		case p.mask>>i&1 != 0:
			p.dirty[k] ^= 0xff
		case p.lostMask>>i&1 != 0:
			p.lost[k] ^= 0xff
		}
		rotten := *p.durable
		rotten[k] ^= 0xff
		p.durable = &rotten
	}
}

type simFile struct {
	s        *Sim
	n        *simNode
	name     string
	readOnly bool
	closed   bool
	c        *atomicCounts
}

func (f *simFile) begin(c Call) error {
	c.Name = f.name
	if f.closed {
		return block.Errorf(block.Internal, "%s is used after it was closed", f.name)
	}
	for held := f.s.held; held != nil && f.s.held == held; {
		held.Wait()
	}
	return f.s.injectedError(c)
}

func (f *simFile) ReadAt(p []byte, off int64) (int, error) {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	if err := f.begin(Call{Op: OpRead, Off: off, Len: len(p)}); err != nil {
		return 0, err
	}
	fault := ReadFault{}
	if f.s.readRule != nil {
		fault = f.s.readRule(Call{Op: OpRead, Name: f.name, Off: off, Len: len(p)})
	}
	if fault.Err != nil {
		return 0, fault.Err
	}
	n := f.n.file.read(p, off)
	if fault.Shift != 0 {
		clear(p[:n])
		f.n.file.read(p[:n], off+fault.Shift)
	}
	if fault.Stale {
		f.n.file.stale(p[:n], off)
	}
	f.c.read(n)
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (f *simFile) WriteAt(p []byte, off int64) (int, error) { return f.WriteAtv([][]byte{p}, off) }

func (f *simFile) WriteAtv(bufs [][]byte, off int64) (int, error) {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	total := totalBytes(bufs)
	if f.readOnly {
		return 0, block.Errorf(block.Denied, "write %s: opened for reading", f.name)
	}
	dead := f.s.dead
	err := f.begin(Call{Op: OpWrite, Off: off, Len: total})
	if part := (*Partial)(nil); errors.As(err, &part) {
		return f.writePart(bufs, off, min(part.Bytes, total), err)
	}
	if err != nil && (dead != nil || f.s.dead == nil) {
		return 0, err
	}
	if full := f.grow(off + int64(total)); full != nil {
		return 0, full
	}
	// When the power fails during a write, the write reaches the cache like any other. The crash
	// then decides which of its sectors survive.
	at := off
	for _, b := range bufs {
		f.n.file.write(b, at)
		at += int64(len(b))
	}
	if err != nil {
		return 0, err
	}
	f.c.wrote(total)
	return total, nil
}

// writePart writes the first n bytes of a write and then returns err.
func (f *simFile) writePart(bufs [][]byte, off int64, n int, err error) (int, error) {
	if full := f.grow(off + int64(n)); full != nil {
		return 0, full
	}
	for done := 0; done < n; {
		b := bufs[0][:min(len(bufs[0]), n-done)]
		f.n.file.write(b, off+int64(done))
		done, bufs = done+len(b), bufs[1:]
	}
	f.c.wrote(n)
	return n, err
}

// grow extends the file to end if there is room.
func (f *simFile) grow(end int64) error {
	more := end - f.n.file.size
	if more <= 0 {
		return nil
	}
	if f.s.capacity > 0 && f.s.used+more > f.s.capacity {
		return block.Errorf(block.NoSpace, "write %s: no space left on the simulated disk", f.name)
	}
	f.s.used += more
	f.n.file.resize(end)
	return nil
}

func (f *simFile) Sync() error { return f.sync(func(keep bool) { f.n.file.sync(keep) }) }

// sync calls persist, unless a fault is due.
func (f *simFile) sync(persist func(keep bool)) error {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	f.c.syncs.Add(1)
	if err := f.begin(Call{Op: OpSync}); err != nil {
		if f.s.dead == nil {
			f.n.file.failSync()
		}
		return syncError(err, f.name)
	}
	persist(f.s.readRule != nil)
	return nil
}

func (f *simFile) Allocate(off, n int64) error {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	if err := f.begin(Call{Op: OpSize, Off: off, Len: int(n)}); err != nil {
		return err
	}
	return f.grow(off + n)
}

func (f *simFile) Truncate(size int64) error {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	if err := f.begin(Call{Op: OpSize, Off: size}); err != nil {
		return err
	}
	if size > f.n.file.size {
		return f.grow(size)
	}
	f.s.used -= f.n.file.size - size
	f.n.file.resize(size)
	return nil
}

func (f *simFile) Size() (int64, error) {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	if f.s.dead != nil {
		return 0, f.s.dead
	}
	return f.n.file.size, nil
}

func (f *simFile) Direct() bool { return false }

func (f *simFile) Bypass(bool) {}

func (f *simFile) DropCache() error { return nil }

func (f *simFile) Close() error {
	f.s.mu.Lock()
	defer f.s.mu.Unlock()
	if f.closed {
		return block.Errorf(block.Internal, "%s is closed twice", f.name)
	}
	f.closed = true
	return nil
}
