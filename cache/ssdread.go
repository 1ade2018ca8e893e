package cache

import (
	"errors"
	"io"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// ssdRead is a read that takes at least some of its blocks from an SSD, and the others from memory.
type ssdRead struct {
	v    *Volume
	buf  *payload.Buf  // the answer
	done func(ok bool) // nil once it has been called
	// slots[:n] are the slots to read, in the order of their blocks.
	slots [maxKept]ssdSlot
	n     int
	polls int
	err   error // set by run, off the loop; run also sets ssdSlot.bad
}

// ssdSlot describes one slot to be read. It is a copy of the slot's metadata, taken when the read began.
type ssdSlot struct {
	at       int // index of the block in the read
	slot     uint32
	hash     uint64
	sum      uint32
	space, b uint64
	file     vfs.File
	off      int64 // offset in file
	bad      bool
}

var errSlow = errors.New("it does not answer in time")

// want adds block b to the SSD read r. The parameter at is the index of the block within r. It returns false if
// the SSD does not hold the block.
func (s *SSD) want(r *ssdRead, at int, space, b uint64) bool {
	hash := hashOf(space, b)
	slot, ok := s.slots.find(hash)
	if !ok {
		return false
	}
	c := ssdSlot{at: at, slot: slot, hash: hash, sum: s.slots.sum[slot], space: space, b: b,
		file: s.files[slot/s.fileSlots], off: int64(slot%s.fileSlots) * block.Size}
	if p := s.unwritten(slot); p != nil {
		copy(r.block(at), p)
		return c.matches(p)
	}
	if c.file == nil { // the file was removed while no process used the cache
		s.slots.clear(slot)
		return false
	}
	r.slots[r.n] = c
	r.n++
	return true
}

func (r *ssdRead) block(at int) []byte { return r.buf.Bytes()[at*block.Size:][:block.Size] }

func (c *ssdSlot) matches(p []byte) bool { return sumOf(block.CRC(p), c.space, c.b) == c.sum }

// unwritten returns the content of a slot whose batch has not been written yet, or nil.
func (s *SSD) unwritten(slot uint32) []byte {
	in := func(b *slotBatch) []byte {
		if i := int(slot) - int(b.first); i >= 0 && i < b.used {
			return b.buf.Bytes()[i*block.Size:][:block.Size]
		}
		return nil
	}
	for _, b := range s.queue {
		if p := in(b); p != nil {
			return p
		}
	}
	if s.filling != nil {
		return in(s.filling)
	}
	return nil
}

// read reads the slots that want added to r, and calls done. ok reports whether r.buf is complete. If it is,
// done must release r.buf.
func (s *SSD) read(r *ssdRead, done func(ok bool)) {
	r.done = done
	if r.n == 0 {
		s.cfg.Loop.Post(func() { done(true) })
		return
	}
	s.reads = append(s.reads, r)
	s.pollLater(r.v)
	s.cfg.Loop.Do(loop.DiskRead, r.run, func() { s.onResponse(r) })
}

// run reads the slots, using one call for each series of adjacent slots. It runs off the loop.
func (r *ssdRead) run() {
	all := r.slots[:r.n]
	for len(all) > 0 {
		first, n := &all[0], 1
		for n < len(all) && all[n].file == first.file && all[n].slot == first.slot+uint32(n) &&
			all[n].at == first.at+n {
			n++
		}
		p := r.buf.Bytes()[first.at*block.Size:][:n*block.Size]
		got, err := first.file.ReadAt(p, first.off)
		if err != nil && err != io.EOF {
			r.err = err
			return
		}
		for i := range all[:n] {
			all[i].bad = got < (i+1)*block.Size || !all[i].matches(p[i*block.Size:][:block.Size])
		}
		all = all[n:]
	}
}

// onResponse handles the device's answer.
func (s *SSD) onResponse(r *ssdRead) {
	s.reads = slices.DeleteFunc(s.reads, func(o *ssdRead) bool { return o == r })
	ok := r.err == nil
	for i := range r.slots[:r.n] {
		c := &r.slots[i]
		if !c.bad {
			continue
		}
		ok = false
		// The slot may hold another block by now.
		if !s.closed && s.slots.hash[c.slot] == c.hash && s.slots.sum[c.slot] == c.sum {
			s.slots.clear(c.slot)
			s.damaged.Add(1)
		}
	}
	if r.err != nil {
		s.bypass(r.err)
	}
	done := r.done
	r.done = nil
	if done == nil || !ok {
		r.buf.Release()
	}
	if done == nil {
		return
	}
	if ok {
		r.v.late, s.pause = 0, 0
		for i := range r.slots[:r.n] {
			s.used[r.slots[i].slot/batchSlots]++
		}
	}
	done(ok)
}

// pollLater schedules the next check for slow reads of a volume. Checks go on while reads are
// waiting. Each volume has its own timer, since volumes may be on different loops.
func (s *SSD) pollLater(v *Volume) {
	if !v.polling {
		v.polling = true
		v.loop.After(pollInterval, func() { s.poll(v) })
	}
}

func (s *SSD) poll(v *Volume) {
	v.polling = false
	waiting, late := false, false
	for _, r := range slices.Clone(s.reads) {
		if r.v != v || r.done == nil {
			continue
		}
		if r.polls++; r.polls < maxSlowPolls {
			waiting = true
			continue
		}
		late = true
		done := r.done
		r.done = nil
		done(false)
	}
	if late {
		if v.late++; v.late == maxLate {
			v.late = 0
			s.bypass(errSlow)
		}
	}
	if waiting {
		s.pollLater(v)
	}
}
