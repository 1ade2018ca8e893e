package cache

import "firn.io/firn/internal/block"

// sampleBlocks is how many blocks Sample looks up.
const sampleBlocks = 32

// Sample estimates how many bytes of the blocks [from, to) are in memory and on the SSD. layers are a volume and the
// snapshots that it reads through. It does not count as a read. The caller must hold the cache (Cache.Run).
func (m *Memory) Sample(layers []block.VolumeID, from, to uint64) (memory, ssd int64) {
	var spaces []*keySpaces
	for _, id := range layers {
		if s := m.spacesOf(id); s != nil {
			spaces = append(spaces, s)
		}
	}
	for i := range uint64(sampleBlocks) {
		first, end := from+(to-from)*i/sampleBlocks, from+(to-from)*(i+1)/sampleBlocks
		if first == end {
			continue
		}
		b := first + hashOf(1, first)%(end-first) // even steps would hit the metadata of file systems too often
		var inMemory, onSSD bool
		for _, s := range spaces {
			space := s[b/regionBlocks%regions].Load()
			value, _ := m.ring.Get(key(space, b)) // empty after a miss
			inMemory = inMemory || len(value) == valueBytes
			if m.ssd != nil && !onSSD {
				_, onSSD = m.ssd.slots.find(hashOf(space, b))
			}
		}
		if inMemory {
			memory += int64(end-first) * block.Size
		}
		if onSSD {
			ssd += int64(end-first) * block.Size
		}
	}
	return memory, ssd
}

func (m *Memory) spacesOf(id block.VolumeID) *keySpaces {
	if s := m.attached[id]; s != nil {
		return s
	}
	for _, p := range m.past {
		if p.volume == id {
			return p.spaces
		}
	}
	return nil
}
