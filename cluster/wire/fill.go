package wire

import "firn.io/firn/internal/block"

const fillVersion = 1

// DiskFill says how full a disk is.
type DiskFill struct {
	Disk block.DiskID
	// FreeBytes is the space available to live data and logs, and TakenBytes the space they use (S7).
	FreeBytes, TakenBytes int64
}

// GroupFill says how much data a group has on each of its disks.
type GroupFill struct {
	Group block.GroupID
	Bytes int64
}

// FillReport is a node's answer to ReqFill. Groups lists only the groups whose data is complete on the node.
type FillReport struct {
	Disks  []DiskFill
	Groups []GroupFill
}

// AppendFill appends the encoded report to dst. It includes at most MaxHealthDisks disks and
// MaxHealthReplicas groups.
func AppendFill(dst []byte, f FillReport) []byte {
	disks, groups := f.Disks[:min(len(f.Disks), MaxHealthDisks)], f.Groups[:min(len(f.Groups), MaxHealthReplicas)]
	dst = append(dst, fillVersion)
	dst = appendU16(dst, uint16(len(disks)))
	for _, d := range disks {
		dst = append(dst, d.Disk[:]...)
		dst = appendU64(appendU64(dst, uint64(d.FreeBytes)), uint64(d.TakenBytes))
	}
	dst = appendU16(dst, uint16(len(groups)))
	for _, g := range groups {
		dst = appendU64(appendU64(dst, uint64(g.Group)), uint64(g.Bytes))
	}
	return dst
}

// DecodeFill decodes a report, which shares no memory with data. Its errors are of kind Invalid or
// Unsupported.
func DecodeFill(data []byte) (f FillReport, err error) {
	r := fieldReader{p: data}
	if v := r.u8(); v != fillVersion {
		return f, block.Errorf(block.Unsupported, "fill report of version %d", v)
	}
	n := int(r.u16())
	if n > MaxHealthDisks {
		return f, block.Errorf(block.Invalid, "fill report of %d disks", n)
	}
	for range n {
		d := DiskFill{Disk: block.DiskID(r.uuid()), FreeBytes: int64(r.u64()), TakenBytes: int64(r.u64())}
		if d.FreeBytes < 0 || d.TakenBytes < 0 {
			return f, block.Errorf(block.Invalid, "fill report of a disk with %d of %d bytes", d.TakenBytes,
				d.FreeBytes)
		}
		if r.short {
			break
		}
		f.Disks = append(f.Disks, d)
	}
	if n = int(r.u16()); n > MaxHealthReplicas {
		return f, block.Errorf(block.Invalid, "fill report of %d groups", n)
	}
	for range n {
		g := GroupFill{Group: block.GroupID(r.u64()), Bytes: int64(r.u64())}
		if g.Bytes < 0 {
			return f, block.Errorf(block.Invalid, "fill report of a group with %d bytes", g.Bytes)
		}
		if r.short {
			break
		}
		f.Groups = append(f.Groups, g)
	}
	return f, r.end("fill report")
}
