package wire

import "firn.io/firn/internal/block"

// DiskUse says what could be freed on a disk that is filling up.
type DiskUse struct {
	Disk block.DiskID `json:"disk"`
	// Freeing is what deleted volumes still have on the disk, in bytes.
	Freeing int64 `json:"freeing,omitempty"`
	// Trash lists the volumes in the trash, or being deleted, that have data on the disk.
	Trash []VolumeUsage `json:"trash,omitempty"`
	// Held lists data on the disk that only expendable snapshots see, as far as the node has found it.
	Held []HeldBytes `json:"held,omitempty"`
}

// HeldBytes is data that the snapshots of a volume with the generations from First to Last see, and nobody else.
type HeldBytes struct {
	Volume block.VolumeID   `json:"volume"`
	First  block.Generation `json:"first"`
	Last   block.Generation `json:"last"`
	Bytes  int64            `json:"bytes"`
}

// MaxDiskUses bounds the elements of DiskUse.Trash in one report, and also those of DiskUse.Held.
const MaxDiskUses = 512
