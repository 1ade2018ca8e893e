package backup

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
)

// Object is an object that holds blocks of a chunk. Its name is derived from the chunk and the backup.
type Object struct {
	Backup ID
	Bytes  uint32
	// CRC is the checksum of the object's footer, which holds the checksums of its blocks. So no other
	// object can be mistaken for this one.
	CRC uint32
}

// Table lists the objects of each chunk of a part, newest first. A block is in the first object that
// holds it. If none does, it is zero.
type Table [][]Object

const (
	tableMagic  = 0x544e5246 // "FRNT"
	tableHead   = 16
	objectBytes = 10
	// maxTableBytes is the size of a table in which every chunk has MaxObjects objects, each from a
	// different backup.
	maxTableBytes = tableHead + PartChunks*(1+MaxObjects*(16+objectBytes))
	// maxStored is an upper bound on the size of an object.
	maxStored = block.ChunkBytes + 64<<10
)

// encode returns the table as it is stored, or nil if no chunk has an object.
func (t Table) encode() []byte {
	index := map[ID]uint16{}
	var backups []ID
	objects := 0
	for _, chunk := range t {
		objects += len(chunk)
		for _, o := range chunk {
			if _, known := index[o.Backup]; !known {
				index[o.Backup] = uint16(len(backups))
				backups = append(backups, o.Backup)
			}
		}
	}
	if objects == 0 {
		return nil
	}
	le := binary.LittleEndian
	p := make([]byte, 0, tableHead+len(backups)*16+len(t)+objects*objectBytes)
	p = le.AppendUint32(p, tableMagic)
	p = le.AppendUint16(p, formatVersion)
	p = le.AppendUint16(p, 0)
	p = le.AppendUint32(p, uint32(len(backups)))
	p = le.AppendUint32(p, uint32(len(t)))
	for _, id := range backups {
		p = append(p, id[:]...)
	}
	for _, chunk := range t {
		p = append(p, uint8(len(chunk)))
		for _, o := range chunk {
			p = le.AppendUint16(p, index[o.Backup])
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
		le.Uint16(p[4:]) != formatVersion || le.Uint16(p[6:]) != 0 {
		return nil, badTable("it has %d bytes and does not begin as one", len(p))
	}
	ids, has := int64(le.Uint32(p[8:])), int64(le.Uint32(p[12:]))
	if p = p[tableHead:]; has != int64(chunks) || ids*16 > int64(len(p)) {
		return nil, badTable("it names %d backups, and lists %d chunks instead of %d", ids, has, chunks)
	}
	backups := make([]ID, ids)
	for i := range backups {
		backups[i], p = ID(p[:16]), p[16:]
	}
	t := make(Table, chunks)
	for i := range t {
		if len(p) == 0 || p[0] > MaxObjects || len(p)-1 < int(p[0])*objectBytes {
			return nil, badTable("chunk %d has too many objects, or its end is missing", i)
		}
		if p[0] > 0 {
			t[i] = make([]Object, p[0])
		}
		p = p[1:]
		for j := range t[i] {
			of, bytes := int(le.Uint16(p)), le.Uint32(p[2:])
			if of >= len(backups) || bytes > maxStored {
				return nil, badTable("chunk %d has an object of %d bytes of backup %d", i, bytes, of)
			}
			t[i][j] = Object{Backup: backups[of], Bytes: bytes, CRC: le.Uint32(p[6:])}
			p = p[objectBytes:]
		}
	}
	if len(p) > 0 {
		return nil, badTable("%d bytes follow it", len(p))
	}
	return t, nil
}
