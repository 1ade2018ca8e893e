package index

import (
	"encoding/binary"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func segmentID(n uint64) seglog.SegmentID { return seglog.SegmentID(n) }

func appendUint64(dst []byte, v uint64) []byte { return binary.LittleEndian.AppendUint64(dst, v) }
func appendUint32(dst []byte, v uint32) []byte { return binary.LittleEndian.AppendUint32(dst, v) }

func takeUint64(p *[]byte) uint64 {
	v := binary.LittleEndian.Uint64(*p)
	*p = (*p)[8:]
	return v
}

func takeUint32(p *[]byte) uint32 {
	v := binary.LittleEndian.Uint32(*p)
	*p = (*p)[4:]
	return v
}

// volumeState is a group's state of one volume.
//
// The record, the window, retention and markers are replicated. So is the chunk table, except for two changes that
// the local reaper makes: it removes chunks that became empty, and raises the versions of other chunks to a marker's
// version. The reaper also raises the floor version, so neither change makes a chunk's version decrease (S4).
type volumeState struct {
	number uint32
	record wire.VolumeRecord
	// replacedEpoch and replacedNonce are the epoch and nonce from before the last Fence. They are kept so
	// that a retry of that Fence returns them again.
	replacedEpoch block.Epoch
	replacedNonce block.Nonce
	window        dedupWindow
	retained      viewRetention

	floorVersion block.Version
	chunks       chunkTable
	markers      *rangeMarkers // copy-on-write while the field sharing is true
	sharing      bool          // markers is shared with a job or with the saved field
	saved        *rangeMarkers // markers in the last merged checkpoint; never changed

	dirty      bool // the record has changed since the last freeze
	valueDirty bool // record.VolumeValue has changed, too

	delta, frozen *volumeDelta // nil when empty
	stored        volumeUsage
	reapCursor    reapCursor
	sweeping      sweepProgress
}

// retention returns which generations are retained. A tombstone has no views.
func (v *volumeState) retention() viewRetention {
	if v.record.Tombstone {
		return viewRetention{from: block.GenerationLatest}
	}
	return v.retained
}

// version returns the version of a chunk as S4 defines it.
func (v *volumeState) version(c block.Chunk) block.Version {
	at, ok := v.chunks.get(c)
	if !ok {
		at = v.floorVersion
	}
	if _, written, ok := v.markers.newest(c, block.GenerationLatest); ok {
		at = max(at, written)
	}
	return at
}

const (
	volumeTombstone = 1 << 0
	volumeReadOnly  = 1 << 1
	volumeKnown     = volumeTombstone | volumeReadOnly
	volumeFixed     = 1 + 2 + 4 + 4*8 + 4 + 8 + 8 + 8 + 4 + 2
)

// appendVolume encodes the volume's record without its VolumeValue. The floor version is a
// parameter because it is local to the replica, so Digest must leave it out.
func appendVolume(dst []byte, v *volumeState, floor block.Version) []byte {
	var flags uint16
	if v.record.Tombstone {
		flags |= volumeTombstone
	}
	if v.record.ReadOnly {
		flags |= volumeReadOnly
	}
	dst = append(dst, recordVersion, byte(flags), byte(flags>>8))
	dst = appendUint32(dst, v.number)
	dst = appendUint64(dst, uint64(v.record.Epoch))
	dst = appendUint64(dst, uint64(v.record.Nonce))
	dst = appendUint64(dst, uint64(v.replacedEpoch))
	dst = appendUint64(dst, uint64(v.replacedNonce))
	dst = appendUint32(dst, uint32(v.record.Generation))
	dst = appendUint64(dst, uint64(v.record.Size))
	dst = appendUint64(dst, uint64(v.record.Settings))
	dst = appendUint64(dst, uint64(floor))
	dst = appendUint32(dst, uint32(v.retained.from))
	dst = v.retained.appendList(dst)
	return v.window.append(dst)
}

func decodeVolume(id block.VolumeID, p []byte) (*volumeState, error) {
	whole := p
	if len(p) < volumeFixed {
		return nil, corrupt("volume record", whole)
	}
	flags := binary.LittleEndian.Uint16(p[1:])
	if p[0] != recordVersion || flags&^volumeKnown != 0 {
		return nil, block.Errorf(block.Unsupported, "index: volume record of version %d, flags %#x", p[0], flags)
	}
	p = p[3:]
	v := &volumeState{number: takeUint32(&p), markers: &rangeMarkers{}}
	v.saved, v.sharing = v.markers, true
	v.record = wire.VolumeRecord{
		Volume:    id,
		Epoch:     block.Epoch(takeUint64(&p)),
		Nonce:     block.Nonce(takeUint64(&p)),
		Tombstone: flags&volumeTombstone != 0,
		ReadOnly:  flags&volumeReadOnly != 0,
	}
	v.replacedEpoch = block.Epoch(takeUint64(&p))
	v.replacedNonce = block.Nonce(takeUint64(&p))
	v.record.Generation = block.Generation(takeUint32(&p))
	v.record.Size = int64(takeUint64(&p))
	v.record.Settings = block.SettingsCounter(takeUint64(&p))
	v.floorVersion = block.Version(takeUint64(&p))
	v.retained.from = block.Generation(takeUint32(&p))
	var ok bool
	if v.retained.list, p, ok = decodeRetained(p); !ok {
		return nil, corrupt("volume record", whole)
	}
	if v.window, p, ok = decodeWindow(p); !ok || len(p) != 0 || v.record.Size < 0 {
		return nil, corrupt("volume record", whole)
	}
	return v, nil
}
