package wire

import (
	"firn.io/firn/internal/block"
)

// Limits of a health report.
const (
	MaxHealthDisks    = 256
	MaxHealthCopies   = 256
	MaxHealthReplicas = 8192
	MaxHealthVolumes  = 2048
	MaxHealthBytes    = 512 << 10
	// Earlier versions lack fields: 1 has no retired replicas and copies, 2 has no served replicas and
	// volume usage, and 3 has no DiskHealth.Lost.
	healthVersion = 4
)

// DiskState is how a disk treats new writes. The values are part of the protocol, and increase with
// the severity of the problem.
type DiskState uint8

const (
	// DiskOK accepts all writes.
	DiskOK DiskState = 1
	// DiskFilling gives garbage collection precedence over all other work.
	DiskFilling DiskState = 2
	// DiskSlow delays writes.
	DiskSlow DiskState = 3
	// DiskFull refuses writes. Reads, trims and recovery continue.
	DiskFull DiskState = 4
	// DiskFailed is not in use any more (L8), or hangs.
	DiskFailed DiskState = 5
)

var diskStates = [...]string{"unknown", "ok", "filling", "slow", "full", "failed"}

func (s DiskState) String() string {
	if int(s) < len(diskStates) {
		return diskStates[s]
	}
	return diskStates[0]
}

// KeepsOverwritten is the Reason of a healthy disk on a file system that copies on write.
const KeepsOverwritten = "btrfs copies on write there, and keeps what is overwritten: its file system fills up beyond what Firn counts"

// Suspended, followed by the folder, is the Reason of a full disk whose groups go on without it (S7).
const Suspended = "suspended: other programs have filled the file system of "

// Diverged ends the HaltedReason of a node with a diverged replica (C10). It is part of the protocol.
const Diverged = "it has acknowledged writes that its group has lost"

// DiskHealth is the health of one disk of a node. Sizes are in bytes.
type DiskHealth struct {
	Disk  block.DiskID
	State DiskState
	// FreeBytes is the space available to live data and logs, and TakenBytes the space they use (S7).
	// Watermarks are relative to FreeBytes. LogBytes is the space claimed by logs.
	FreeBytes, TakenBytes, LiveBytes, LogBytes int64
	// Corrupt counts reads and moves of blocks that failed their checksums since the node was
	// started.
	Corrupt uint64
	// Lost counts the known damaged ranges that could not be repaired.
	Lost uint32
	// Reason is a human-readable explanation of why the disk is not OK, or will not stay OK. It is at
	// most 1 KiB long.
	Reason string
}

// Percent returns how full the disk is.
func (d *DiskHealth) Percent() float64 {
	if d.FreeBytes <= 0 {
		return 0
	}
	return 100 * float64(d.TakenBytes) / float64(d.FreeBytes)
}

// CopyHealth is the progress of a replica that is being filled from another one's state.
type CopyHealth struct {
	Group   block.GroupID
	Replica block.ReplicaID
	// From is the node that sends the data; 0 while the copy waits for its turn.
	From block.NodeID
	// Done is how many of Total chunks are complete. Total is 0 until it is known.
	Done, Total uint32
	// Bytes is the data received so far, of about TotalBytes.
	Bytes, TotalBytes int64
	// LeftSeconds is the estimated remaining time; 0 if unknown.
	LeftSeconds uint32
}

// ServedReplica is a replica that takes part in its group.
type ServedReplica struct {
	Group   block.GroupID
	Replica block.ReplicaID
	// Follows means that the replica knows the group's leader, or is the leader, and that its disk
	// does not hang. Leads means that it is the leader.
	Follows, Leads bool
}

const (
	servedFollows = 1 << iota
	servedLeads
	knownServed = servedFollows | servedLeads
)

// VolumeUsage is how many bytes of a volume are held by the groups that the node leads.
type VolumeUsage struct {
	Volume block.VolumeID
	Bytes  int64
}

// NodeHealth is a node's answer to ReqHealth.
type NodeHealth struct {
	Disks []DiskHealth
	// Replicas is the number of replicas on the node's disks. Halted is how many of them have
	// halted, and HaltedReason is why the first one did.
	Replicas, Halted uint32
	HaltedReason     string
	// Retired is the number of replicas here that are not the node's active replica of their group (see
	// cluster/node/activereplica.go), such as replaced ones whose data have not been removed yet.
	Retired uint32
	// Copies are the replicas that are being filled, or are waiting to be.
	Copies []CopyHealth
	// Given is how many replicas the catalog assigns to the node, as far as the node knows. Missing is how many
	// of them are not on its disks.
	Given, Missing uint32
	// Served are the replicas that take part in their groups.
	Served []ServedReplica
	// Used is the space used by each volume.
	Used []VolumeUsage
}

// AppendHealth appends the encoded report to dst. It includes at most MaxHealthDisks disks,
// MaxHealthCopies copies, MaxHealthReplicas served replicas and MaxHealthVolumes usages.
func AppendHealth(dst []byte, h *NodeHealth) []byte {
	disks := h.Disks[:min(len(h.Disks), MaxHealthDisks)]
	dst = append(dst, healthVersion)
	dst = appendU32(dst, h.Replicas)
	dst = appendU32(dst, h.Halted)
	dst = appendText(dst, h.HaltedReason)
	dst = appendU16(dst, uint16(len(disks)))
	for i := range disks {
		d := &disks[i]
		dst = append(dst, d.Disk[:]...)
		dst = append(dst, byte(d.State))
		for _, n := range [...]int64{d.FreeBytes, d.TakenBytes, d.LiveBytes, d.LogBytes} {
			dst = appendU64(dst, uint64(n))
		}
		dst = appendU64(dst, d.Corrupt)
		dst = appendU32(dst, d.Lost)
		dst = appendText(dst, d.Reason)
	}
	copies := h.Copies[:min(len(h.Copies), MaxHealthCopies)]
	dst = appendU32(dst, h.Retired)
	dst = appendU16(dst, uint16(len(copies)))
	for i := range copies {
		c := &copies[i]
		for _, n := range [...]uint64{uint64(c.Group), uint64(c.Replica), uint64(c.Bytes), uint64(c.TotalBytes)} {
			dst = appendU64(dst, n)
		}
		for _, n := range [...]uint32{uint32(c.From), c.Done, c.Total, c.LeftSeconds} {
			dst = appendU32(dst, n)
		}
	}
	dst = appendU32(dst, h.Given)
	dst = appendU32(dst, h.Missing)
	served := h.Served[:min(len(h.Served), MaxHealthReplicas)]
	dst = appendU16(dst, uint16(len(served)))
	for _, s := range served {
		dst = appendU64(dst, uint64(s.Group))
		dst = appendU64(dst, uint64(s.Replica))
		flags := byte(0)
		if s.Follows {
			flags |= servedFollows
		}
		if s.Leads {
			flags |= servedLeads
		}
		dst = append(dst, flags)
	}
	used := h.Used[:min(len(h.Used), MaxHealthVolumes)]
	dst = appendU16(dst, uint16(len(used)))
	for i := range used {
		dst = append(dst, used[i].Volume[:]...)
		dst = appendU64(dst, uint64(used[i].Bytes))
	}
	return dst
}

func appendText(dst []byte, s string) []byte {
	s = s[:min(len(s), maxTextBytes)]
	return append(appendU16(dst, uint16(len(s))), s...)
}

// DecodeHealth decodes a report, which shares no memory with data. Its errors are of kind Invalid
// or Unsupported.
func DecodeHealth(data []byte) (h NodeHealth, err error) {
	r := fieldReader{p: data}
	if v := r.u8(); v != healthVersion {
		return h, block.Errorf(block.Unsupported, "health report of version %d", v)
	}
	h.Replicas, h.Halted = r.u32(), r.u32()
	h.HaltedReason = r.text()
	n := int(r.u16())
	if n > MaxHealthDisks {
		return h, block.Errorf(block.Invalid, "health report of %d disks", n)
	}
	for range n {
		d := DiskHealth{Disk: block.DiskID(r.uuid()), State: DiskState(r.u8())}
		for _, to := range [...]*int64{&d.FreeBytes, &d.TakenBytes, &d.LiveBytes, &d.LogBytes} {
			if *to = int64(r.u64()); *to < 0 {
				return h, block.Errorf(block.Invalid, "health report of a disk with %d bytes", *to)
			}
		}
		d.Corrupt, d.Lost = r.u64(), r.u32()
		d.Reason = r.text()
		if r.short {
			break
		}
		h.Disks = append(h.Disks, d)
	}
	h.Retired = r.u32()
	if n = int(r.u16()); n > MaxHealthCopies {
		return h, block.Errorf(block.Invalid, "health report of %d copies", n)
	}
	for range n {
		c := CopyHealth{Group: block.GroupID(r.u64()), Replica: block.ReplicaID(r.u64()), Bytes: int64(r.u64()),
			TotalBytes: int64(r.u64())}
		c.From, c.Done, c.Total, c.LeftSeconds = block.NodeID(r.u32()), r.u32(), r.u32(), r.u32()
		if c.Bytes < 0 || c.TotalBytes < 0 {
			return h, block.Errorf(block.Invalid, "health report of a copy of %d bytes", c.TotalBytes)
		}
		if r.short {
			break
		}
		h.Copies = append(h.Copies, c)
	}
	h.Given, h.Missing = r.u32(), r.u32()
	if err := r.served(&h); err != nil {
		return h, err
	}
	return h, r.end("health report")
}

// served reads the served replicas and the used space.
func (r *fieldReader) served(h *NodeHealth) error {
	n := int(r.u16())
	if n > MaxHealthReplicas {
		return block.Errorf(block.Invalid, "health report of %d replicas", n)
	}
	for range n {
		s := ServedReplica{Group: block.GroupID(r.u64()), Replica: block.ReplicaID(r.u64())}
		flags := r.u8()
		if flags&^knownServed != 0 {
			return block.Errorf(block.Invalid, "health report of a replica with flags %#x", flags)
		}
		s.Follows, s.Leads = flags&servedFollows != 0, flags&servedLeads != 0
		if r.short {
			return nil
		}
		h.Served = append(h.Served, s)
	}
	if n = int(r.u16()); n > MaxHealthVolumes {
		return block.Errorf(block.Invalid, "health report of %d volumes", n)
	}
	for range n {
		u := VolumeUsage{Volume: block.VolumeID(r.uuid()), Bytes: int64(r.u64())}
		if u.Bytes < 0 {
			return block.Errorf(block.Invalid, "health report of a volume with %d bytes", u.Bytes)
		}
		if r.short {
			return nil
		}
		h.Used = append(h.Used, u)
	}
	return nil
}

// text reads a text of at most maxTextBytes.
func (r *fieldReader) text() string {
	n := int(r.u16())
	if n > maxTextBytes {
		r.short = true
		return ""
	}
	return string(r.take(n))
}
