package backup

import (
	"cmp"
	"encoding/binary"
	"slices"

	"firn.io/firn/internal/block"
)

// Object is an object that holds blocks of a chunk. Its name is derived from the chunk and the backup.
type Object struct {
	Backup ID
	Bytes  uint32
	// CRC is the checksum of the object's footer, which holds the checksums of its blocks. So no other
	// object can be mistaken for this one.
	CRC uint32
	// Volume is the volume in whose folder the object is, or zero if that is the table's own.
	Volume block.VolumeID
}

func (o Object) borrowed() bool { return o.Volume != block.VolumeID{} }

// home returns the volume that has stored an object in a table of volume v.
func (o Object) home(v block.VolumeID) block.VolumeID { return cmp.Or(o.Volume, v) }

// name returns the name of an object in a table of volume v.
func (o Object) name(v block.VolumeID, c block.Chunk) string {
	return objectName(o.home(v), c, o.Backup)
}

// owner returns o with only the fields that all objects of its backup have in common.
func (o Object) owner() Object { return Object{Backup: o.Backup, Volume: o.Volume} }

// Table lists the objects of each chunk of a part, newest first. A block is in the first object that
// holds it. If none does, it is zero.
type Table [][]Object

const (
	tableMagic = 0x544e5246 // "FRNT"
	tableHead  = 16
	// ownerBytes and objectBytes are the sizes of a table's entries. In formatShared, they are wider.
	ownerBytes, wideOwnerBytes   = 16, 32
	objectBytes, wideObjectBytes = 10, 12
	// narrowObjects is how many objects a chunk may have in formatVersion.
	narrowObjects = 8
	// maxTableBytes is the size of a table in which every chunk has MaxObjects objects, each from a
	// different backup.
	maxTableBytes = tableHead + PartChunks*(1+MaxObjects*(wideOwnerBytes+wideObjectBytes))
	// maxStored is an upper bound on the size of an object.
	maxStored = block.ChunkBytes + 64<<10
)

// format returns the oldest format that can hold the table.
func (t Table) format() int {
	for _, chunk := range t {
		if len(chunk) > narrowObjects || slices.ContainsFunc(chunk, Object.borrowed) {
			return formatShared
		}
	}
	return formatVersion
}

// encode returns the table as it is stored, or nil if no chunk has an object.
func (t Table) encode() []byte {
	index := map[Object]uint32{}
	var backups []Object
	objects := 0
	for _, chunk := range t {
		objects += len(chunk)
		for _, o := range chunk {
			if _, known := index[o.owner()]; !known {
				index[o.owner()] = uint32(len(backups))
				backups = append(backups, o.owner())
			}
		}
	}
	if objects == 0 {
		return nil
	}
	le, format := binary.LittleEndian, t.format()
	p := make([]byte, 0, tableHead+len(backups)*wideOwnerBytes+len(t)+objects*wideObjectBytes)
	p = le.AppendUint32(p, tableMagic)
	p = le.AppendUint16(p, uint16(format))
	p = le.AppendUint16(p, 0)
	p = le.AppendUint32(p, uint32(len(backups)))
	p = le.AppendUint32(p, uint32(len(t)))
	for _, o := range backups {
		if p = append(p, o.Backup[:]...); format == formatShared {
			p = append(p, o.Volume[:]...)
		}
	}
	for _, chunk := range t {
		p = append(p, uint8(len(chunk)))
		for _, o := range chunk {
			if format == formatShared {
				p = le.AppendUint32(p, index[o.owner()])
			} else {
				p = le.AppendUint16(p, uint16(index[o.owner()]))
			}
			p = le.AppendUint32(p, o.Bytes)
			p = le.AppendUint32(p, o.CRC)
		}
	}
	return p
}

func badTable(format string, args ...any) error {
	return block.Errorf(block.Corrupt, "this is no whole table of a backup: "+format, args...)
}

// parseTable decodes the table of a part with the given number of chunks.
func parseTable(p []byte, chunks int) (Table, error) {
	le := binary.LittleEndian
	if len(p) < tableHead || len(p) > maxTableBytes || le.Uint32(p) != tableMagic ||
		!isKnownFormat(int(le.Uint16(p[4:]))) || le.Uint16(p[6:]) != 0 {
		return nil, badTable("it has %d bytes and does not begin as one", len(p))
	}
	wide := le.Uint16(p[4:]) == formatShared
	perOwner, perObject, most := ownerBytes, objectBytes, narrowObjects
	if wide {
		perOwner, perObject, most = wideOwnerBytes, wideObjectBytes, MaxObjects
	}
	ids, has := int64(le.Uint32(p[8:])), int64(le.Uint32(p[12:]))
	if p = p[tableHead:]; has != int64(chunks) || ids*int64(perOwner) > int64(len(p)) {
		return nil, badTable("it names %d backups, and lists %d chunks instead of %d", ids, has, chunks)
	}
	backups := make([]Object, ids)
	for i := range backups {
		copy(backups[i].Volume[:], p[ownerBytes:perOwner])
		backups[i].Backup, p = ID(p), p[perOwner:]
	}
	t := make(Table, chunks)
	for i := range t {
		if len(p) == 0 || int(p[0]) > most || len(p)-1 < int(p[0])*perObject {
			return nil, badTable("chunk %d has too many objects, or its end is missing", i)
		}
		if p[0] > 0 {
			t[i] = make([]Object, p[0])
		}
		p = p[1:]
		for j := range t[i] {
			of, bytes := int64(le.Uint16(p)), le.Uint32(p[perObject-8:])
			if wide {
				of = int64(le.Uint32(p))
			}
			if of >= ids || bytes > maxStored {
				return nil, badTable("chunk %d has an object of %d bytes of backup %d", i, bytes, of)
			}
			t[i][j] = backups[of]
			t[i][j].Bytes, t[i][j].CRC = bytes, le.Uint32(p[perObject-4:])
			p = p[perObject:]
		}
	}
	if len(p) > 0 {
		return nil, badTable("%d bytes follow it", len(p))
	}
	return t, nil
}
