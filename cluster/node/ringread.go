package node

import (
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/ring"
)

// read runs f, which has at most that many blocks, off the loop. It then calls done, as disk.serve does.
func (d *disk) read(f *blockRead, blocks int, done func()) {
	if d.node.cfg.Ring == nil {
		d.serve(loop.DiskRead, f.run, done)
		return
	}
	if d.ring == nil {
		d.ring = ring.NewQueue(d.loop, d.node.cfg.Ring)
	}
	d.loading++
	d.ring.Add(&ringRead{blockRead: f, disk: d, done: done}, blocks*block.Size)
}

// ringRead is a blockRead as a ring.Job.
type ringRead struct {
	*blockRead
	disk    *disk
	done    func()
	parts   []adjacentRuns
	onePart [1]adjacentRuns
}

func (r *ringRead) Plan(reads []ring.Read) []ring.Read {
	if !r.locate() {
		return reads
	}
	var err error
	if r.parts, err = stretches(r.onePart[:0], r.runs, r.data.Bytes()); r.failed(err) {
		return reads
	}
	for i, p := range r.parts {
		file, off, err := r.log.Locate(p.runs[0].Location.At)
		if r.failed(err) {
			return reads[:len(reads)-i]
		}
		reads = append(reads, ring.Read{File: file, Off: off, Buf: p.dst})
	}
	return reads
}

func (r *ringRead) Check() {
	for _, p := range r.parts {
		if r.failed(p.check()) {
			return
		}
	}
}

func (r *ringRead) Redo() { r.fill() }

func (r *ringRead) Done() {
	r.done()
	r.disk.ended()
}
