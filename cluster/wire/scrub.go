package wire

import "firn.io/firn/internal/block"

// ReqScrub gives a node the ScrubOrder in Count, for the disk whose UUID is in Volume, or for all its disks if that
// is zero. The answer is a list of DiskScrub in Response.Health.
const ReqScrub RequestKind = 20

const scrubVersion = 1

// ScrubOrder is what a ReqScrub asks for. The values are part of the protocol.
type ScrubOrder uint16

const (
	// ScrubBrief only reports. It leaves out what is left to do, which takes a look at every segment.
	ScrubBrief ScrubOrder = 0
	// ScrubShow only reports.
	ScrubShow ScrubOrder = 1
	// ScrubStart ends a pause, and begins a fast pass unless one is under way.
	ScrubStart ScrubOrder = 2
	// ScrubPause stops scrubbing where it is.
	ScrubPause ScrubOrder = 3
	// ScrubResume ends a pause.
	ScrubResume ScrubOrder = 4
)

// ScrubPass is what a pass over a disk has done.
type ScrubPass struct {
	Bytes int64 `json:"bytes"`
	// Damaged counts the runs of blocks and of headers that failed their checksums.
	Damaged int64 `json:"damaged"`
}

// ScrubState is what a disk remembers of scrubbing. Dates are in seconds since 1970, by the node's calendar. They
// are only shown, and decide nothing.
type ScrubState struct {
	Paused   bool  `json:"paused"`
	PausedAt int64 `json:"paused_at"`
	// Fast says that an operator has started the current pass.
	Fast    bool      `json:"fast"`
	Current ScrubPass `json:"current"`
	// Passes counts the complete passes, of which Last is the latest.
	Passes    int64     `json:"passes"`
	Last      ScrubPass `json:"last"`
	LastEnded int64     `json:"last_ended"`
}

// DiskScrub is the scrubbing of one disk.
type DiskScrub struct {
	Disk block.DiskID
	ScrubState
	// LeftBytes and LeftSeconds are estimates for the current pass; 0 if unknown.
	LeftBytes, LeftSeconds int64
	// Lost is as in DiskHealth.
	Lost int64
	// Unsaved says that the latest order is not durable yet.
	Unsaved bool
	// Problem is why the state could not be saved, or empty.
	Problem string
}

func (d *DiskScrub) fields() ([]*bool, []*int64) {
	return []*bool{&d.Paused, &d.Fast, &d.Unsaved},
		[]*int64{&d.PausedAt, &d.Current.Bytes, &d.Current.Damaged, &d.Passes, &d.Last.Bytes, &d.Last.Damaged,
			&d.LastEnded, &d.LeftBytes, &d.LeftSeconds, &d.Lost}
}

// AppendScrubs appends the encoded report to dst. It includes at most MaxHealthDisks disks.
func AppendScrubs(dst []byte, disks []DiskScrub) []byte {
	disks = disks[:min(len(disks), MaxHealthDisks)]
	dst = appendU16(append(dst, scrubVersion), uint16(len(disks)))
	for _, d := range disks {
		flags, numbers := d.fields()
		var bits byte
		for i, set := range flags {
			if *set {
				bits |= 1 << i
			}
		}
		dst = append(append(dst, d.Disk[:]...), bits)
		for _, n := range numbers {
			dst = appendU64(dst, uint64(max(0, *n)))
		}
		dst = appendText(dst, d.Problem)
	}
	return dst
}

// DecodeScrubs decodes a report, which shares no memory with data. Its errors are of kind Invalid or Unsupported.
func DecodeScrubs(data []byte) (disks []DiskScrub, err error) {
	r := fieldReader{p: data}
	if v := r.u8(); v != scrubVersion {
		return nil, block.Errorf(block.Unsupported, "scrub report of version %d", v)
	}
	n := int(r.u16())
	if n > MaxHealthDisks {
		return nil, block.Errorf(block.Invalid, "scrub report of %d disks", n)
	}
	for ; n > 0 && !r.short; n-- {
		d := DiskScrub{Disk: block.DiskID(r.uuid())}
		flags, numbers := d.fields()
		bits := r.u8()
		if bits>>len(flags) != 0 {
			return nil, block.Errorf(block.Unsupported, "scrub report with flags %#x", bits)
		}
		for i, to := range flags {
			*to = bits&(1<<i) != 0
		}
		for _, to := range numbers {
			if *to = int64(r.u64()); *to < 0 {
				return nil, block.Errorf(block.Invalid, "scrub report with the number %d", *to)
			}
		}
		d.Problem = r.text()
		disks = append(disks, d)
	}
	return disks, r.end("scrub report")
}
