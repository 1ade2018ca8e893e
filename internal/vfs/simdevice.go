package vfs

import "bytes"

// simDevice is a file of a Sim, with all its faults.
type simDevice struct{ *simFile }

// Device returns a file as a simulated block device. It durably creates the file, or grows it, to size bytes.
func (s *Sim) Device(name string, size int64) (Device, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	dir, base, err := s.parent(name)
	if err != nil {
		return nil, err
	}
	n := dir.names[base]
	if n == nil {
		n = s.newNode(false)
		dir.names[base], dir.durable[base] = n, n
	}
	if more := size - n.file.size; more > 0 {
		s.used += more
		n.file.size, n.file.durableSize = size, size
	}
	return simDevice{&simFile{s: s, n: n, name: name, c: new(atomicCounts)}}, nil
}

func (d simDevice) File(bool) File { return d.simFile }

func (d simDevice) Zero(off, n int64) error { return d.fill(zeros[:], off, n) }

// discarded is what discarded pages read as. Zeros would hide a missing Zero.
var discarded = bytes.Repeat([]byte{0xdc}, simPage)

func (d simDevice) Advise(a Advice, off, n int64) {
	if a == Discard {
		_ = d.fill(discarded, off, n)
	}
}

// fill overwrites those pages of a range that were ever written. Rules see it as OpSize.
func (d simDevice) fill(page []byte, off, n int64) error {
	d.s.mu.Lock()
	defer d.s.mu.Unlock()
	if err := d.begin(Call{Op: OpSize, Off: off, Len: int(n)}); err != nil {
		return err
	}
	for end := off + n; off < end; off += simPage {
		if d.n.file.pages[off/simPage] != nil {
			d.n.file.write(page[:min(simPage, end-off)], off)
		}
	}
	return nil
}
