package index_test

import (
	"fmt"
	"maps"
	"slices"

	"pgregory.net/rapid"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// coldFrames holds the blocks of an object, by the offsets of their frames.
type coldFrames map[uint32][]seenBlock

// lateCommit is an object that was uploaded but not committed yet.
type lateCommit struct {
	cmd  *wire.Command
	data coldFrames
}

var coldChunks = []block.Chunk{0, 0, 1, 2, 1023}

// offload uploads what the first replica shows of a chunk as an object.
func (m *machine) offload() {
	id, c := rapid.SampledFrom(volumeIDs[:2]).Draw(m.t, "volume"), rapid.SampledFrom(coldChunks).Draw(m.t, "chunk")
	v := m.model.volumes[id]
	if v == nil || v.record.Tombstone {
		return
	}
	r := m.db.Replica(m.keys[0])
	at, _ := r.ChunkVersion(id, c)
	commit := &wire.ColdCommit{Name: fmt.Sprintf("%d/%d", len(m.log), len(m.bucket)+len(m.late)), Version: at}
	data := coldFrames{}
	view := rapid.SampledFrom(m.views(id)).Draw(m.t, "view")
	l := r.Lookup(index.Query{Volume: id, Generation: view, Chunk: c, Count: block.BlocksPerChunk})
	if l.Pending() {
		m.check(l.Load())
	}
	for _, run := range l.Runs() {
		for done := uint16(0); run.State == block.Data && done < run.Count; {
			first := run.Block + block.Index(done)
			n := min(run.Count-done, 16-uint16(first)%16)
			offset := uint32(first/16) * 1000
			if data[offset] == nil {
				commit.Frames = append(commit.Frames, block.ColdFrame{Offset: offset, Stored: 7, Codec: 1})
			}
			commit.Runs = append(commit.Runs, block.ColdRun{Block: first, Count: uint8(n), Generation: run.Generation,
				Written: run.Written})
			for _, crc := range run.CRCs[done : done+n] {
				commit.CRCs = append(commit.CRCs, crc)
				data[offset] = append(data[offset], seenBlock{run.Generation, run.Written, crc})
			}
			done += n
		}
	}
	l.Release()
	if len(commit.CRCs) == 0 || at != m.model.lastChange(id, c) {
		return // the chunk was trimmed and reaped, and has no data
	}
	made := lateCommit{&wire.Command{Type: wire.CmdCold, Volume: id, Chunk: c, Cold: commit}, data}
	made.cmd.SetView(view)
	if rapid.Bool().Draw(m.t, "late") && len(m.late) < 4 {
		m.late = append(m.late, made)
		return
	}
	m.commit(made)
}

func (m *machine) commit(c lateCommit) {
	m.bucket[c.cmd.Cold.Name] = c.data
	m.propose(entry{cmd: c.cmd})
}

func (m *machine) commitLate() {
	if len(m.late) > 0 {
		c := m.late[0]
		m.late = m.late[1:]
		m.commit(c)
	}
}

// forget deletes the objects that the first replica finds unused, and removes their names.
func (m *machine) forget() {
	id, c := rapid.SampledFrom(volumeIDs[:2]).Draw(m.t, "volume"), rapid.SampledFrom(coldChunks).Draw(m.t, "chunk")
	s := m.db.Replica(m.keys[0]).Storage(id, c)
	if s == nil {
		return
	}
	m.check(s.Load())
	s.Release()
	if !s.Unmerged {
		m.checkOlder(id, c, s.Older)
	}
	if len(s.Unused) == 0 {
		return
	}
	cmd := &wire.Command{Type: wire.CmdForget, Volume: id, Chunk: c}
	for _, o := range s.Unused {
		delete(m.bucket, o.Name)
		cmd.Objects = append(cmd.Objects, o.Number)
	}
	m.propose(entry{cmd: cmd})
	m.forgotten = cmd
}

// checkOlder checks that older has exactly the local blocks of the first replica that a snapshot sees
// and the next view does not.
func (m *machine) checkOlder(id block.VolumeID, c block.Chunk, older []index.Older) {
	got, want := map[[2]int]bool{}, map[[2]int]bool{}
	for _, o := range older {
		for b := range block.Index(block.BlocksPerChunk) {
			if o.Has(b) {
				got[[2]int{int(o.View), int(b)}] = true
			}
		}
	}
	views := m.views(id)
	slices.Sort(views)
	for i, g := range views[:len(views)-1] {
		l := m.db.Replica(m.keys[0]).Lookup(index.Query{Volume: id, Generation: g, Chunk: c,
			Count: block.BlocksPerChunk})
		if l.Pending() {
			m.check(l.Load())
		}
		for _, r := range l.Runs() {
			local := r.State == block.Data && r.Location.Kind == index.KindLocal
			for b := int(r.Block); local && b < int(r.Block)+int(r.Count); b++ {
				if next := m.model.seen(id, int64(c)*block.BlocksPerChunk+int64(b), views[i+1]); next == nil ||
					next.written != r.Written {
					want[[2]int{int(g), b}] = true
				}
			}
		}
		l.Release()
	}
	if !maps.Equal(got, want) {
		m.t.Fatalf("only snapshots see %v of chunk %d, want %v", got, c, want)
	}
}

// forgetAgain repeats the last forget, as a new leader does that has not applied it yet.
func (m *machine) forgetAgain() {
	if m.forgotten != nil {
		m.propose(entry{cmd: m.forgotten})
	}
}

// compareCold checks block i of a run that is in an object.
func (m *machine) compareCold(p *pendingRead, run index.Run, i int, want seenBlock) {
	name, err := p.lookup.Object(run.Location.Object)
	m.check(err)
	frame, ok := m.bucket[name][run.Location.Offset]
	if !ok && p.late {
		return // deleted since: a reader would look up again
	}
	if at := int(run.Location.Skip) + i; at >= len(frame) || frame[at] != want {
		m.t.Fatalf("%+v: block %d is said to be %d blocks into the frame at %d of %q, which holds %v", p.q,
			int(run.Block)+i, at, run.Location.Offset, name, frame)
	}
}
