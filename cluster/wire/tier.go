package wire

import (
	"encoding/json"

	"firn.io/firn/internal/block"
)

// TierReport is a node's answer to ReqTier. It is encoded as JSON, so that later builds can add
// fields.
type TierReport struct {
	// Store is the id of the node's object store, and URL its address without secrets. Both are
	// empty if the node has none.
	Store block.StoreID `json:"store,omitzero"`
	URL   string        `json:"url,omitempty"`
	// Problem tells operators why nothing can become cold or why cold data cannot be read. It is
	// empty if all is well.
	Problem string `json:"problem,omitempty"`
	// Led are the groups that the node leads. Volumes covers only these groups.
	Led []block.GroupID `json:"led,omitempty"`
	// Volumes lists each volume that has cold data, chunks due to become cold, or data that only
	// snapshots see. The volume named in the order, if any, comes first. If the list has MaxHealthVolumes
	// elements, others may be left out.
	Volumes []TierVolume `json:"volumes,omitempty"`
	// Refused is why the node does not carry out the order, or empty.
	Refused string `json:"refused,omitempty"`
	// Stalled is why a recall makes no progress now, or empty.
	Stalled string `json:"stalled,omitempty"`
	// These count what the node has done since it was started.
	Uploaded      uint64 `json:"uploaded"`       // chunks
	UploadedBytes uint64 `json:"uploaded_bytes"` // of their objects
	Fetched       uint64 `json:"fetched"`        // reads of objects
	FetchedBytes  uint64 `json:"fetched_bytes"`  // of blocks
	Deleted       uint64 `json:"deleted"`        // objects
	Recalled      uint64 `json:"recalled"`       // bytes of blocks that came back to the disks
	Errors        uint64 `json:"errors"`         // calls of the store that failed
	Waiting       int    `json:"waiting"`        // reads that are waiting for the store now
	// Lost are ranges that cannot be read because the store has lost them. LostMore is the number
	// of lost ranges that are not listed.
	Lost     []TierRange `json:"lost,omitempty"`
	LostMore int         `json:"lost_more,omitempty"`
	// Check answers an order to check the store. It is nil without such an order.
	Check *TierCheck `json:"check,omitempty"`
	// UploadRate and FetchRate are the bytes per second that went to the store and came from it in
	// the last few seconds.
	UploadRate uint64 `json:"upload_rate,omitempty"`
	FetchRate  uint64 `json:"fetch_rate,omitempty"`
	// Shared says why the node suspects that a copy of the cluster uses the same store. While it
	// does, it deletes nothing from the store. Shared is empty if all is well.
	Shared string `json:"shared,omitempty"`
	// Spare counts the objects that no volume needs but that are still kept, among those that the
	// node has examined since it started. SpareBytes is their size.
	Spare      uint64 `json:"spare,omitempty"`
	SpareBytes uint64 `json:"spare_bytes,omitempty"`
	// Copying means that some objects still have to be copied from the previous object store.
	Copying bool `json:"copying,omitempty"`
	// Sweeping means that the node is freeing the space of removed snapshots.
	Sweeping bool `json:"sweeping,omitempty"`
	// Filling has the disks that live data fill to the watermark of collection or beyond.
	Filling []DiskUse `json:"filling,omitempty"`
}

// TierRange is a part of a volume that an object should hold.
type TierRange struct {
	Volume block.VolumeID `json:"volume"`
	Offset int64          `json:"offset"`
	Bytes  int64          `json:"bytes"`
	Object string         `json:"object"` // without the URL of the store
	// Damaged means that the object exists but holds other bytes.
	Damaged bool `json:"damaged,omitempty"`
	// Snapshot is the generation of the snapshot that cannot read the range; 0 for the volume itself.
	Snapshot block.Generation `json:"snapshot,omitempty"`
}

// TierCheck shows how far a node has compared the object store with the records of the groups that
// it leads, and what it has found.
type TierCheck struct {
	Groups []block.GroupID `json:"groups,omitempty"` // compared so far
	Listed uint64          `json:"listed"`           // names in the store
	// Missing counts objects that are needed, but are damaged or not in the store. Their ranges are
	// in TierReport.Lost.
	Missing uint64 `json:"missing"`
	// Orphans counts objects that nobody needs. They are deleted automatically. Unsettled counts objects from
	// the leader's current term that no record names, but that are not orphans yet, because their uploads may
	// still be under way.
	Orphans   uint64 `json:"orphans"`
	Unsettled uint64 `json:"unsettled"`
	// Foreign counts names that Firn does not use, and objects of volumes that the group does not
	// know. They are never deleted. Names lists some of them.
	Foreign uint64   `json:"foreign"`
	Names   []string `json:"names,omitempty"`
	// Dirs are folders that belong to no group known to the cluster. Every node reports the same
	// ones.
	Dirs []string `json:"folders,omitempty"`
	// Strays counts the objects in those folders. Unsurveyed means that the node has not listed them yet.
	Strays     uint64 `json:"strays,omitempty"`
	Unsurveyed bool   `json:"unsurveyed,omitempty"`
	// Problem is why the comparison makes no progress now, or empty.
	Problem string `json:"problem,omitempty"`
}

// Add adds to c the findings in o, which are for other groups.
func (c *TierCheck) Add(o *TierCheck) {
	c.Listed += o.Listed
	c.Missing += o.Missing
	c.Orphans += o.Orphans
	c.Unsettled += o.Unsettled
	c.Foreign += o.Foreign
	c.Names = append(c.Names, o.Names[:min(len(o.Names), max(0, MaxTierNames-len(c.Names)))]...)
}

// Limits of what a TierReport lists.
const (
	MaxTierRanges = 256
	MaxTierNames  = 64
)

// TierVolume describes a volume's older data in the groups that a node leads.
type TierVolume struct {
	Volume block.VolumeID `json:"volume"`
	Cold   int64          `json:"cold"` // bytes of blocks in objects
	// Due is how many chunks are old enough to become cold but are not cold yet.
	Due int `json:"due,omitempty"`
	// Left is how many chunks an order for this volume still has to move; 0 without an order.
	Left int `json:"left,omitempty"`
	// Snapshots is the part of VolumeUsage.Bytes that only snapshots see.
	Snapshots int64 `json:"snapshots,omitempty"`
}

// tierMessage is the wire form of a TierReport. Lost ranges of snapshots have a separate list: an older
// gateway would mistake them for ranges of the volume, and advise overwriting data that is intact.
type tierMessage struct {
	TierReport
	LostSnapshots []TierRange `json:"lost_snapshots,omitempty"`
}

// AppendTierReport appends the encoded report to dst. Volumes and groups beyond the limits are left
// out.
func AppendTierReport(dst []byte, r *TierReport) ([]byte, error) {
	out := tierMessage{TierReport: *r}
	out.Lost = nil
	for _, lost := range r.Lost {
		if lost.Snapshot == 0 {
			out.Lost = append(out.Lost, lost)
		} else {
			out.LostSnapshots = append(out.LostSnapshots, lost)
		}
	}
	out.Volumes = r.Volumes[:min(len(r.Volumes), MaxHealthVolumes)]
	out.Led = r.Led[:min(len(r.Led), MaxHealthReplicas)]
	if r.Check != nil {
		check := *r.Check
		check.Groups = check.Groups[:min(len(check.Groups), MaxHealthReplicas)]
		out.Check = &check
	}
	for _, text := range []*string{&out.Problem, &out.Refused, &out.Stalled, &out.Shared} {
		*text = (*text)[:min(len(*text), maxTextBytes)]
	}
	p, err := json.Marshal(&out)
	return append(dst, p...), err
}

// DecodeTierReport decodes a report. Its errors are of kind Invalid.
func DecodeTierReport(data []byte) (TierReport, error) {
	var m tierMessage
	if err := json.Unmarshal(data, &m); err != nil {
		return TierReport{}, block.Wrap(block.Invalid, err, "report of a tier")
	}
	m.Lost = append(m.Lost, m.LostSnapshots...)
	return m.TierReport, nil
}
