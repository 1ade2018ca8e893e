package index

import (
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// Named identifies a cold object that a chunk's record refers to.
type Named struct {
	Volume block.VolumeID
	Chunk  block.Chunk
	Name   string
}

// Names lists the cold objects that a replica's chunk records refer to. Like a Lookup, it shows a consistent
// view. It may still include objects that a CmdForget has removed since the last checkpoint.
type Names struct {
	db      *DB
	snap    *sharedSnapshot // nil if the store has no records of the replica
	local   localID
	volumes map[uint32]block.VolumeID
	recent  []Named // named since the last checkpoint
}

// Names prepares a list of the replica's cold objects. The caller must release it.
func (r *Replica) Names() *Names {
	n := &Names{db: r.db, local: r.local, volumes: make(map[uint32]block.VolumeID, len(r.sortedVolumes))}
	if r.catalog {
		n.snap = r.db.acquire()
	}
	for _, v := range r.sortedVolumes {
		n.volumes[v.number] = v.record.Volume
		for _, d := range []*volumeDelta{v.frozen, v.delta} {
			if d == nil {
				continue
			}
			for c, changed := range d.chunks {
				for _, o := range changed.named {
					n.recent = append(n.recent, Named{v.record.Volume, c, o.name})
				}
			}
		}
	}
	slices.SortFunc(n.recent, func(a, b Named) int { return strings.Compare(a.Name, b.Name) }) // map order is random
	return n
}

// Each calls f for each object. For some objects, it may call f twice. It blocks, and is called off
// the Loop.
func (n *Names) Each(f func(Named)) error {
	for _, o := range n.recent {
		f(o)
	}
	if n.snap == nil {
		return nil
	}
	return scan(n.snap, appendHead(nil, n.local, kindChunk), appendHead(nil, n.local, kindChunk+1),
		func(key, value []byte) error {
			if len(value) > 0 && value[0]&chunkObjects == 0 {
				return nil
			}
			volume, c, ok := decodeChunkKey(key)
			if !ok {
				return corrupt("chunk key", key)
			}
			rec, err := decodeChunk(value)
			for _, o := range rec.objects {
				f(Named{n.volumes[volume], c, o.name})
			}
			return err
		})
}

// Release ends the use of n. It is called on the Loop, when Each is not running.
func (n *Names) Release() {
	if n.snap != nil {
		n.db.release(n.snap)
	}
}
