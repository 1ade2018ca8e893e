package node

import (
	"fmt"
	"slices"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Digest is the result of Digests for one replica.
type Digest struct {
	Group   block.GroupID
	Applied block.Version
	Sum     uint64
}

// Digests returns a checksum of the visible state of each replica. Replicas of a group that have
// applied the same entries have the same checksum. It reads the index and blocks the Loop, on which
// it must be called. It is meant for tests and audits of small clusters.
func (n *Node) Digests() ([]Digest, error) {
	var out []Digest
	for _, rep := range n.sorted() {
		sum, err := rep.state.Digest()
		if err != nil {
			return nil, err
		}
		out = append(out, Digest{rep.key.Group, rep.state.AppliedVersion(), sum})
	}
	return out, nil
}

// CheckLive compares each disk's live bits, which mark the blocks of the log that are in use, with the index.
// It covers the first `chunks` chunks of every volume, in all views. Each readable block must be live. It
// returns the number of readable blocks and the number of live ones. The live count is higher while
// overwritten or hidden blocks have not been merged or reaped. Once a replica has nothing left to merge or
// reap, each volume's usage, less its snapshots, must equal the data in its newest view. Like Digests,
// CheckLive reads the index and blocks the Loop.
func (n *Node) CheckLive(chunks block.Chunk) (readable, live int64, err error) {
	for _, d := range n.disks {
		if d.failed == nil {
			live += d.index.LiveTotal()
		}
	}
	seen := make(map[*disk]map[seglog.Location]blockOf)
	for _, rep := range n.sorted() {
		if seen[rep.disk] == nil {
			seen[rep.disk] = make(map[seglog.Location]blockOf)
		}
		for _, v := range rep.state.Volumes() {
			own := int64(0)
			for c := range chunks {
				newest, err := rep.checkChunk(v, c, seen[rep.disk])
				if err != nil {
					return 0, 0, fmt.Errorf("group %d replica %d, volume %v, chunk %d: %w",
						rep.key.Group, rep.key.Replica, v, c, err)
				}
				own += newest * block.Size
			}
			used, older := rep.state.Usage(v), rep.state.SnapshotUsage(v)
			if rep.tidy() && used-older != own {
				return 0, 0, fmt.Errorf("group %d replica %d, volume %v uses %d bytes, %d of them for snapshots; its newest view sees %d",
					rep.key.Group, rep.key.Replica, v, used, older, own)
			}
		}
	}
	for _, blocks := range seen {
		readable += int64(len(blocks))
	}
	return readable, live, nil
}

// tidy reports whether the replica has nothing left to merge or to reap.
func (rep *replica) tidy() bool {
	_, mixed := rep.state.Installing()
	p := rep.state.Pending()
	return !mixed && !rep.state.Unmerged() && p.Markers == 0 && !p.Busy
}

// blockOf names a block of a replica. Several views may see it at the same place.
type blockOf struct {
	key    seglog.ReplicaKey
	volume block.VolumeID
	chunk  block.Chunk
	block  block.Index
}

// Generations returns the older generations of a volume that replicas here keep. It is meant for
// tests.
func (n *Node) Generations(v block.VolumeID) (kept []block.Generation) {
	for _, rep := range n.sorted() {
		for _, g := range rep.views(v) {
			if g != 0 && g != block.GenerationLatest && !slices.Contains(kept, g) { // no volume has a generation 0
				kept = append(kept, g)
			}
		}
	}
	return kept
}

// checkChunk checks the live bits of a chunk in every view. It returns the number of the chunk's blocks that
// are on this disk and visible in the newest view.
func (rep *replica) checkChunk(v block.VolumeID, c block.Chunk, seen map[seglog.Location]blockOf) (newest int64,
	err error) {
	for _, g := range rep.views(v) { // the newest view comes last
		if newest, err = rep.checkView(index.Query{Volume: v, Generation: g, Chunk: c, Count: block.BlocksPerChunk},
			seen); err != nil {
			return 0, err
		}
	}
	return newest, nil
}

func (rep *replica) checkView(q index.Query, seen map[seglog.Location]blockOf) (blocks int64, err error) {
	l := rep.state.Lookup(q)
	defer l.Release()
	if l.Pending() {
		if err := l.Load(); err != nil {
			return 0, err
		}
	}
	for _, r := range l.Runs() {
		if r.State != block.Data || r.Location.Kind != index.KindLocal {
			continue
		}
		blocks += int64(r.Count)
		for i := range r.Count {
			at := seglog.Location{Segment: r.Location.At.Segment, Block: r.Location.At.Block + i}
			of := blockOf{rep.key, q.Volume, q.Chunk, r.Block + block.Index(i)}
			switch {
			case !rep.disk.index.Live(at.Segment, at.Block):
				return 0, block.Errorf(block.Internal, "block %d is at %d.%d, which is not live",
					int(r.Block)+int(i), at.Segment, at.Block)
			case seen[at] != blockOf{} && seen[at] != of:
				return 0, block.Errorf(block.Internal, "block %d is at %d.%d, and so is another",
					int(r.Block)+int(i), at.Segment, at.Block)
			}
			seen[at] = of
		}
	}
	return blocks, nil
}

// CheckBlocks reads every block that the index has for the first `chunks` chunks of every volume,
// snapshots included, and checks it against its CRC. It returns the number of blocks read, not counting
// snapshots. Like Digests, it blocks the Loop, and it also reads the disks.
func (n *Node) CheckBlocks(chunks block.Chunk) (blocks int64, err error) {
	buf := make([]byte, block.ChunkBytes)
	for _, rep := range n.sorted() {
		for _, v := range rep.state.Volumes() {
			for c := range chunks {
				for _, g := range rep.views(v) {
					read, err := rep.checkBlocks(index.Query{Volume: v, Generation: g, Chunk: c,
						Count: block.BlocksPerChunk}, buf)
					if err != nil {
						return 0, fmt.Errorf("group %d replica %d, volume %v, generation %d, chunk %d: %w",
							rep.key.Group, rep.key.Replica, v, g, c, err)
					}
					if g == block.GenerationLatest {
						blocks += read
					}
				}
			}
		}
	}
	return blocks, nil
}

// readAll reads all data of a look-up, hot and cold. It blocks.
func (n *Node) readAll(log *seglog.Log, l *index.Lookup, dst []byte) error {
	if err := readRuns(log, l.Runs(), dst); err != nil {
		return err
	}
	parts, err := cold.Parts(l, l.Runs(), dst)
	if err == nil {
		_, err = cold.Fetch(n.ctx, n.cfg.Cold, parts)
	}
	return err
}

// ColdObjects returns the names of the objects of the first `chunks` chunks of every volume. Like
// Digests, it reads the index and blocks the Loop.
func (n *Node) ColdObjects(chunks block.Chunk) (names []string, err error) {
	for _, rep := range n.sorted() {
		for _, v := range rep.state.Volumes() {
			for c := range chunks {
				if names, err = rep.state.AppendObjects(names, v, c); err != nil {
					return nil, err
				}
			}
		}
	}
	return names, nil
}

func (rep *replica) checkBlocks(q index.Query, buf []byte) (blocks int64, err error) {
	l := rep.state.Lookup(q)
	defer l.Release()
	if l.Pending() {
		if err := l.Load(); err != nil {
			return 0, err
		}
	}
	for _, r := range l.Runs() {
		if r.State == block.Data {
			blocks += int64(r.Count)
		}
	}
	return blocks, rep.node.readAll(rep.disk.log, l, buf[:blocks*block.Size])
}
