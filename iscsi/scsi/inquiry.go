package scsi

import (
	"encoding/binary"
	"fmt"

	"firn.io/firn/internal/block"
)

// The names that a unit reports.
const (
	vendor  = "FIRN"
	product = "VOLUME"
)

// Peripheral qualifier and device type: byte 0 of INQUIRY data.
const (
	peripheralDisk = 0x00
	peripheralNone = 0x7f // no unit here, type unknown
)

// VPD pages, and the codes in them.
const (
	vpdSupported     = 0x00
	vpdSerial        = 0x80
	vpdIdentity      = 0x83
	vpdExtended      = 0x86
	vpdPolicy        = 0x87
	vpdPorts         = 0x88
	vpdThirdParty    = 0x8f
	vpdLimits        = 0xb0
	vpdCharacter     = 0xb1
	vpdProvisioning  = 0xb2
	scsiNameString   = 0x8
	portIdentifier   = 0x4
	groupIdentifier  = 0x5
	associationPort  = 0x10
	codeSetBinary    = 0x1
	codeSetASCII     = 0x2
	codeSetUTF8      = 0x3
	protocolISCSI    = 0x50
	protocolValid    = 0x80
	vendorIdentifier = 0x1
	naaIdentifier    = 0x3
)

func appendBE16(dst []byte, v uint16) []byte { return binary.BigEndian.AppendUint16(dst, v) }
func appendBE32(dst []byte, v uint32) []byte { return binary.BigEndian.AppendUint32(dst, v) }
func appendBE64(dst []byte, v uint64) []byte { return binary.BigEndian.AppendUint64(dst, v) }
func putBE16(p []byte, v uint16)             { binary.BigEndian.PutUint16(p, v) }
func putBE32(p []byte, v uint32)             { binary.BigEndian.PutUint32(p, v) }

// appendPadded appends s as exactly n characters, padded with blanks.
func appendPadded(dst []byte, s string, n int) []byte {
	return append(dst, fmt.Sprintf("%-*.*s", n, n, s)...)
}

// NoUnit answers a command for a LUN without a unit (SPC-4, 6.6.1; SAM-5, 4.12). INQUIRY and
// REQUEST SENSE report that there is none. REPORT LUNS works at any LUN and returns luns. All other
// commands fail.
//
// If away is true, the unit exists but cannot be reached now. The commands that would fail then get BUSY instead,
// because an initiator drops a disk when it is told that the LUN is not supported.
func NoUnit(cdb []byte, luns []uint16, limit int64, away bool) Result {
	k := &commandCall{u: &Unit{}, cdb: cdb, limit: limit}
	c := find(cdb)
	if away && (c == nil || c.flags&always == 0) {
		k.r.Status = Busy
		return k.r
	}
	if c == nil || len(cdb) < c.length {
		k.fail(illegal(ascLUNotSupported))
		return k.r
	}
	switch cdb[0] {
	case opInquiry:
		if cdb[1]&1 != 0 || cdb[2] != 0 {
			k.fail(illegal(ascLUNotSupported))
			return k.r
		}
		k.respond(appendInquiry(nil, peripheralNone, "", false), uint64(be16(cdb[3:])))
	case opRequestSense:
		k.respond(illegal(ascLUNotSupported).appendTo(nil, cdb[1]&1 != 0), uint64(cdb[4]))
	case opReportLUNs:
		k.luns(luns)
	default:
		k.fail(illegal(ascLUNotSupported))
	}
	return k.r
}

// ReportLUNs answers REPORT LUNS for a target with the given LUNs, in ascending order.
func ReportLUNs(cdb []byte, luns []uint16, limit int64) Result {
	k := &commandCall{u: &Unit{}, cdb: cdb, limit: limit}
	k.luns(luns)
	return k.r
}

// IsReportLUNs reports whether the command is REPORT LUNS. The transport must answer it, because
// only the transport knows all units.
func IsReportLUNs(cdb []byte) bool {
	c := find(cdb)
	return c != nil && c.opcode == opReportLUNs && len(cdb) >= c.length
}

func (k *commandCall) luns(luns []uint16) {
	allocated := uint64(be32(k.cdb[6:]))
	switch k.cdb[2] {
	case 0, 2:
	case 1: // the initiator asks only for well-known units, and there are none
		luns = nil
	default:
		k.fail(invalidCDB(2))
		return
	}
	if allocated < 16 {
		k.fail(invalidCDB(6))
		return
	}
	out := make([]byte, 8, 8+8*len(luns))
	putBE32(out, uint32(8*len(luns)))
	for _, lun := range luns {
		out = appendBE64(out, EncodeLUN(lun))
	}
	k.respond(out, allocated)
}

// reportLUNs is used only for a unit that is not part of a target. Otherwise the transport calls ReportLUNs.
func (k *commandCall) reportLUNs() { k.luns([]uint16{0}) }

// MaxLUN is the highest LUN in flat addressing.
const MaxLUN = 1<<14 - 1

// EncodeLUN returns the 8 bytes of a LUN (SAM-5, 4.7): peripheral addressing up to 255, flat
// addressing above.
func EncodeLUN(lun uint16) uint64 {
	if lun > 255 {
		return uint64(lun|0x4000) << 48
	}
	return uint64(lun) << 48
}

// DecodeLUN decodes a LUN from EncodeLUN. It also accepts small LUNs in flat addressing.
func DecodeLUN(v uint64) (uint16, bool) {
	lun := uint16(v >> 48)
	if v<<16 != 0 {
		return 0, false
	}
	switch lun >> 14 {
	case 0:
		return lun, lun <= 255
	case 1:
		return lun & MaxLUN, true
	}
	return 0, false
}

// appendInquiry appends the standard INQUIRY data. The parameter ports is true if the target device has several ports.
func appendInquiry(dst []byte, peripheral byte, revision string, ports bool) []byte {
	multip := byte(0)
	if ports {
		multip = 0x10
	}
	dst = append(dst, peripheral, 0, 6 /* SPC-4 */, 0x12 /* HISUP, format 2 */, 0,
		0x38 /* TPGS implicit and explicit, 3PC */, multip, 0x02 /* CMDQUE */)
	dst = appendPadded(dst, vendor, 8)
	dst = appendPadded(dst, product, 16)
	dst = appendPadded(dst, revision, 4)
	dst = append(dst, make([]byte, 58-36)...)
	for _, version := range []uint16{0x00a0 /* SAM-5 */, 0x0960 /* iSCSI */, 0x0460 /* SPC-4 */, 0x04c0 /* SBC-3 */} {
		dst = appendBE16(dst, version)
	}
	dst = append(dst, make([]byte, 96-len(dst))...)
	dst[4] = byte(len(dst) - 5)
	return dst
}

func (k *commandCall) inquiry() {
	allocated := uint64(be16(k.cdb[3:]))
	if k.cdb[1]&1 == 0 {
		if k.cdb[2] != 0 {
			k.fail(invalidCDB(2))
			return
		}
		k.respond(appendInquiry(nil, peripheralDisk, k.u.revision, len(k.groups()) > 1), allocated)
		return
	}
	page, ok := k.vpd(k.cdb[2])
	if !ok {
		k.fail(invalidCDB(2))
		return
	}
	out := append([]byte{peripheralDisk, k.cdb[2], 0, 0}, page...)
	putBE16(out[2:], uint16(len(page)))
	k.respond(out, allocated)
}

// vpd returns a VPD page from byte 4 on.
func (k *commandCall) vpd(page byte) ([]byte, bool) {
	g := k.u.dev.Geometry()
	switch page {
	case vpdSupported:
		return []byte{vpdSupported, vpdSerial, vpdIdentity, vpdExtended, vpdPolicy, vpdPorts, vpdThirdParty, vpdLimits,
			vpdCharacter, vpdProvisioning}, true
	case vpdSerial:
		return []byte(g.ID.String()), true
	case vpdIdentity:
		return k.identity(g), true
	case vpdExtended:
		p := make([]byte, 60)
		p[1] = 0x07 // SIMPSUP, ORDSUP, HEADSUP
		p[3] = 0x01 // LUICLR
		return p, true
	case vpdPolicy: // one descriptor: all nexuses share all mode pages
		return []byte{pageAll, subpageAll, 0, 0}, true
	case vpdPorts:
		return k.ports(), true
	case vpdThirdParty:
		return k.thirdParty(), true
	case vpdLimits:
		return k.limits(), true
	case vpdCharacter:
		p := make([]byte, 60)
		putBE16(p, 1) // not rotating
		return p, true
	case vpdProvisioning:
		const unmap, same16, same10, zero = 0x80, 0x40, 0x20, 0x04
		return []byte{0, unmap | same16 | same10 | zero, 2 /* thin */, 0}, true
	}
	return nil, false
}

// identity returns the device identification page (SPC-4, 7.8.6). It is the same through all ports
// and gateways, except for the designators of the port.
func (k *commandCall) identity(g block.Geometry) []byte {
	naa := g.ID
	naa[0] = naa[0]&0x0f | 0x30 // locally assigned
	p := appendDesignator(nil, codeSetBinary, naaIdentifier, naa[:8])
	p = appendDesignator(p, codeSetASCII, vendorIdentifier, []byte(fmt.Sprintf("%-8s%s", vendor, g.ID)))
	if k.n == nil {
		return p
	}
	p = appendDesignator(p, codeSetBinary|protocolISCSI, protocolValid|associationPort|portIdentifier,
		appendBE16([]byte{0, 0}, k.n.Port))
	p = appendDesignator(p, codeSetBinary|protocolISCSI, protocolValid|associationPort|groupIdentifier,
		appendBE16([]byte{0, 0}, k.n.Group))
	return appendDesignator(p, codeSetUTF8|protocolISCSI, protocolValid|associationPort|scsiNameString,
		k.portName(k.n.Tag))
}

// portName returns the SCSI name string of a target port, null-terminated and padded.
func (k *commandCall) portName(tag uint16) []byte {
	s := fmt.Sprintf("%s,t,0x%04x\x00", k.n.TargetName, tag)
	return append([]byte(s), make([]byte, (4-len(s)%4)%4)...)
}

func appendDesignator(dst []byte, set, kind byte, id []byte) []byte {
	return append(append(dst, set, kind, 0, byte(len(id))), id...)
}

// ports returns the SCSI ports page (SPC-4, 7.8.14), with one port for each group.
func (k *commandCall) ports() []byte {
	var p []byte
	for _, g := range k.groups() {
		p = appendBE16(append(p, 0, 0), g.Tag)
		p = append(p, 0, 0, 0, 0, 0, 0)
		name := appendDesignator(nil, codeSetUTF8|protocolISCSI, protocolValid|associationPort|scsiNameString,
			k.portName(g.Tag))
		p = append(appendBE16(p, uint16(len(name))), name...)
	}
	return p
}

// limits returns the block limits page (SBC-3, 6.5.3). Lengths in that page are counted in logical blocks.
func (k *commandCall) limits() []byte {
	bs := uint32(k.u.blockBytes())
	p := make([]byte, 60)
	p[0] = 1 // WSNZ
	p[1] = maxCompareBlocks
	granularity := max(1, block.Size/bs)
	putBE16(p[2:], uint16(granularity))
	putBE32(p[4:], MaxTransferBytes/bs)
	putBE32(p[8:], optimalBytes/bs)
	putBE32(p[12:], optimalBytes/bs) // prefetch
	putBE32(p[16:], 1<<32-1)         // UNMAP of any number of blocks
	putBE32(p[20:], maxUnmapRanges)
	putBE32(p[24:], granularity)
	putBE32(p[28:], 1<<31) // UGAVALID, alignment 0
	binary.BigEndian.PutUint64(p[32:], maxWriteSameBytes/uint64(bs))
	return p
}

func (k *commandCall) requestSense() {
	s := senseData{field: -1}
	if code, ok := k.u.takeAttention(k.n); ok {
		s = attention(code)
	}
	k.respond(s.appendTo(nil, k.cdb[1]&1 != 0), uint64(k.cdb[4]))
}

func (k *commandCall) readCapacity10() {
	if k.cdb[8]&1 == 0 && be32(k.cdb[2:]) != 0 {
		k.fail(invalidCDB(2))
		return
	}
	last := min(k.u.blocks()-1, 0xffffffff)
	k.respond(appendBE32(appendBE32(nil, uint32(last)), uint32(k.u.blockBytes())), 8)
}

func (k *commandCall) readCapacity16() {
	if k.cdb[14]&1 == 0 && be64(k.cdb[2:]) != 0 {
		k.fail(invalidCDB(2))
		return
	}
	bs := uint32(k.u.blockBytes())
	p := appendBE32(appendBE64(make([]byte, 0, 32), k.u.blocks()-1), bs)
	exponent := byte(0)
	for b := bs; b < block.Size; b *= 2 {
		exponent++
	}
	const lbpme, lbprz = 0x80, 0x40
	p = append(p, 0, exponent, lbpme|lbprz, 0)
	k.respond(append(p, make([]byte, 16)...), uint64(be32(k.cdb[10:])))
}
