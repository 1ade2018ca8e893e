package meta

import (
	"encoding/binary"
	"hash/crc64"
	"slices"
)

// LayoutSum returns a digest of Spans, for those that compare layouts without keeping them.
func (v *VolumeMeta) LayoutSum() uint64 {
	var text []byte
	for _, span := range v.Spans {
		for _, g := range span {
			text = binary.AppendUvarint(text, uint64(g))
		}
		text = append(text, 0)
	}
	return crc64.Checksum(text, sumTable)
}

// Refutes reports whether v cannot be the volume that the group holds a part of (D3).
func (r *VolumeRecord) Refutes(v *VolumeMeta) bool {
	return !r.Tombstone && (r.refutesSize(v) || r.refutesSpans(v))
}

// refutesSize reports whether v has shrunk without a change of settings.
func (r *VolumeRecord) refutesSize(v *VolumeMeta) bool {
	return v.Settings == r.Settings && v.SizeBytes < r.SizeBytes
}

// refutesSpans reports whether v has other groups in a span. Spans are only ever appended, except by a correction, which
// has a higher version.
func (r *VolumeRecord) refutesSpans(v *VolumeMeta) bool {
	if v.Layout > r.Layout || len(v.Spans) == 0 {
		return false
	}
	was, err := r.decode(v.ID)
	both := min(len(was.Spans), len(v.Spans))
	return err == nil && !slices.EqualFunc(was.Spans[:both], v.Spans[:both], slices.Equal)
}

// correctsSpans reports whether the group's spans replace those of v. They do only if nothing can have been written by
// the latter: nobody has attached the volume since, or that needed this group's consent.
func (r *VolumeRecord) correctsSpans(v *VolumeMeta) bool {
	return r.refutesSpans(v) && (v.Epoch <= r.Epoch || slices.Contains(v.Groups(), r.Group))
}
