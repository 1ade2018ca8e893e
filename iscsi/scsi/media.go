package scsi

import (
	"bytes"

	"firn.io/firn/internal/block"
)

// lbaRange is the range that a CDB addresses.
type lbaRange struct {
	lba    uint64
	blocks uint32
	// protect is RDPROTECT or WRPROTECT. It must be 0, because protection information is not
	// supported.
	protect byte
	fua     bool
}

// parseRange returns the address and length of a command that has them in the same place as READ.
// It returns false for other commands.
func parseRange(cdb []byte) (lbaRange, bool) {
	var r lbaRange
	switch cdb[0] {
	case opRead6, opWrite6:
		r.lba = uint64(cdb[1]&0x1f)<<16 | uint64(be16(cdb[2:]))
		r.blocks = uint32(cdb[4])
		if r.blocks == 0 {
			r.blocks = 256
		}
		return r, true
	case opRead10, opWrite10, opWriteVerify10, opVerify10, opPrefetch10, opSyncCache10, opWriteSame10:
		r.lba, r.blocks = uint64(be32(cdb[2:])), uint32(be16(cdb[7:]))
	case opRead12, opWrite12, opWriteVerify12, opVerify12:
		r.lba, r.blocks = uint64(be32(cdb[2:])), be32(cdb[6:])
	case opRead16, opWrite16, opOrWrite16, opWriteVerify16, opVerify16, opPrefetch16, opSyncCache16, opWriteSame16:
		r.lba, r.blocks = be64(cdb[2:]), be32(cdb[10:])
	case opCompareAndWrite:
		r.lba, r.blocks = be64(cdb[2:]), uint32(cdb[13])
	default:
		return r, false
	}
	r.protect, r.fua = cdb[1]>>5, cdb[1]&0x08 != 0
	return r, true
}

// readRange is parseRange for READ commands only.
func readRange(cdb []byte) (lbaRange, bool) {
	if c := find(cdb); c == nil || len(cdb) < c.length {
		return lbaRange{}, false
	}
	switch cdb[0] {
	case opRead6, opRead10, opRead12, opRead16:
		return parseRange(cdb)
	}
	return lbaRange{}, false
}

// check parses the range of a command. If the range is invalid, it ends the command and returns
// false. limit is the maximum length in bytes, or 0 for none.
func (k *commandCall) check(limit int64) (lbaRange, bool) {
	r, _ := parseRange(k.cdb)
	if r.protect != 0 {
		k.fail(invalidCDB(1))
		return r, false
	}
	if n := k.u.blocks(); r.lba > n || uint64(r.blocks) > n-r.lba || r.lba == n && r.blocks > 0 {
		k.fail(withInfo(illegal(ascLBAOutOfRange), r.lba))
		return r, false
	}
	if limit > 0 && int64(r.blocks)*k.u.blockBytes() > limit {
		k.fail(invalidCDB(k.lengthAt()))
		return r, false
	}
	return r, true
}

// lengthAt returns the position of the transfer length in the CDB.
func (k *commandCall) lengthAt() int {
	switch {
	case len(k.cdb) < 10:
		return 4
	case k.cdb[0] >= 0xa0:
		return 6
	case k.cdb[0] >= 0x80:
		return 10
	}
	return 7
}

func (r lbaRange) flags() block.Flags {
	if r.fua {
		return block.FUA
	}
	return 0
}

func (k *commandCall) read() {
	r, ok := k.check(MaxTransferBytes)
	if !ok {
		return
	}
	bs := k.u.blockBytes()
	k.r.Wanted = int64(r.blocks) * bs
	n := min(k.r.Wanted, k.limit)
	if n == 0 {
		return
	}
	p := k.scratch(n)
	if err := k.readAt(p, int64(r.lba)*bs); err != nil {
		k.failed(err, r.lba, false)
		return
	}
	k.r.In = p
}

// writable reports whether the unit can be written. If not, it ends the command.
func (k *commandCall) writable() bool {
	if k.u.dev.Geometry().ReadOnly || k.u.softwareProtected() {
		k.fail(senseData{key: keyProtect, code: ascWriteProtected, field: -1})
		return false
	}
	return true
}

// incoming checks a command that changes a range, and returns the data for it. If ok is false, the command has
// ended. An initiator may offer less data than the command takes, but only whole blocks. An offer that ends in a
// partial block is refused: that block would be dropped, although GOOD would claim that it was written.
func (k *commandCall) incoming() (r lbaRange, p []byte, ok bool) {
	if r, ok = k.check(MaxTransferBytes); !ok || !k.writable() {
		return r, nil, false
	}
	bs := k.u.blockBytes()
	n := int64(r.blocks) * bs
	if k.offered < n && k.offered%bs != 0 {
		k.fail(illegal(ascInformationUnit))
		return r, nil, false
	}
	p = k.out[:min(int64(len(k.out)), n)/bs*bs]
	return r, p, len(p) > 0
}

// write stores the data that the initiator sent. It also implements WRITE AND VERIFY, because the
// device checks what it stores.
func (k *commandCall) write() {
	r, p, ok := k.incoming()
	if !ok {
		return
	}
	bs := k.u.blockBytes()
	written := stripesOf(int64(r.lba)*bs, int64(len(p)))
	err := k.u.stripes.share(k.ctx, written)
	if err == nil {
		err = k.writeAt(p, int64(r.lba)*bs, r.flags())
		k.u.stripes.unshare(written)
	}
	if err != nil {
		k.failed(err, r.lba, true)
	}
}

func (k *commandCall) verify() {
	check := k.cdb[1] >> 1 & 3
	if check == 2 {
		k.fail(invalidCDB(1))
		return
	}
	limit := int64(0)
	if check != 0 {
		limit = MaxTransferBytes
	}
	r, ok := k.check(limit)
	if !ok {
		return
	}
	bs := k.u.blockBytes()
	want := k.out
	if need := k.r.Wanted; int64(len(want)) < need {
		k.fail(invalidCDB(k.lengthAt()))
		return
	}
	// VERIFY always reads the medium: that is its purpose.
	buf := k.scratch(min(int64(r.blocks)*bs, optimalBytes))
	for done := int64(0); done < int64(r.blocks)*bs; done += int64(len(buf)) {
		p := buf[:min(int64(len(buf)), int64(r.blocks)*bs-done)]
		if err := k.readAt(p, int64(r.lba)*bs+done); err != nil {
			k.failed(err, r.lba+uint64(done/bs), false)
			return
		}
		for at := int64(0); check != 0 && at < int64(len(p)); at += bs {
			from := done + at
			if check == 3 {
				from = 0
			}
			if i := differ(p[at:at+bs], want[from:from+bs]); i >= 0 {
				k.fail(withInfo(senseData{key: keyMiscmp, code: ascMiscompare, field: -1}, uint64(from)+uint64(i)))
				return
			}
		}
	}
}

// differ returns the index of the first byte in which a and b differ, or -1. They must have the
// same length.
func differ(a, b []byte) int {
	if bytes.Equal(a, b) {
		return -1
	}
	for i := range a {
		if a[i] != b[i] {
			return i
		}
	}
	return -1
}

func (k *commandCall) syncCache() {
	r, ok := k.check(0)
	if !ok {
		return
	}
	if err := k.u.dev.Flush(k.ctx); err != nil {
		k.failed(err, r.lba, true)
	}
}

// writeSame implements WRITE SAME, which fills a range with copies of one block. A block of zeros is not
// written out: the range is zeroed or unmapped in one call.
func (k *commandCall) writeSame() {
	r, ok := k.check(maxWriteSameBytes)
	if !ok || !k.writable() {
		return
	}
	const anchor, unmap, ndob = 0x10, 0x08, 0x01
	if r.fua = false; k.cdb[1]&anchor != 0 || r.blocks == 0 { // a length of 0 is refused, as the WSNZ bit announces
		k.fail(invalidCDB(k.lengthAt()))
		return
	}
	bs := k.u.blockBytes()
	pattern := k.out
	noData := k.cdb[0] == opWriteSame16 && k.cdb[1]&ndob != 0
	if !noData && (k.offered != bs || int64(len(pattern)) < bs) {
		k.fail(invalidCDB(k.lengthAt()))
		return
	}
	off, n := int64(r.lba)*bs, int64(r.blocks)*bs
	written := stripesOf(off, n)
	err := k.u.stripes.share(k.ctx, written)
	if err != nil {
		k.failed(err, r.lba, true)
		return
	}
	defer k.u.stripes.unshare(written)
	if noData || allZero(pattern[:bs]) {
		err = k.zero(off, n, k.cdb[1]&unmap != 0)
	} else {
		buf := k.scratch(min(n, optimalBytes))
		for at := 0; at < len(buf); {
			at += copy(buf[at:], pattern[:bs])
		}
		for ; n > 0 && err == nil; off, n = off+int64(len(buf)), n-int64(len(buf)) {
			buf = buf[:min(int64(len(buf)), n)]
			err = k.writeAt(buf, off, 0)
		}
	}
	if err != nil {
		k.failed(err, r.lba, true)
	}
}

func allZero(p []byte) bool {
	for _, b := range p {
		if b != 0 {
			return false
		}
	}
	return true
}

// unmap implements UNMAP (SBC-3, 5.28). It checks all descriptors before the first one takes
// effect.
func (k *commandCall) unmap() {
	if k.cdb[1]&1 != 0 {
		k.fail(invalidCDB(1))
		return
	}
	n := at7(k.cdb)
	if n == 0 {
		return
	}
	p := k.list(n)
	if len(p) < 8 || uint64(len(p)) < n {
		k.fail(illegal(ascParameterListLength))
		return
	}
	descriptors := p[8:]
	if have := int(be16(p[2:])); have < len(descriptors) {
		descriptors = descriptors[:have]
	}
	if !k.writable() {
		return
	}
	if len(descriptors)/16 > maxUnmapRanges {
		k.fail(invalidList(2))
		return
	}
	total := k.u.blocks()
	for d := descriptors; len(d) >= 16; d = d[16:] {
		lba, count := be64(d), uint64(be32(d[8:]))
		if lba > total || count > total-lba {
			k.fail(withInfo(illegal(ascLBAOutOfRange), lba))
			return
		}
	}
	bs := k.u.blockBytes()
	for d := descriptors; len(d) >= 16; d = d[16:] {
		lba, count := be64(d), int64(be32(d[8:]))
		if count == 0 {
			continue
		}
		written := stripesOf(int64(lba)*bs, count*bs)
		err := k.u.stripes.share(k.ctx, written)
		if err == nil {
			err = k.zero(int64(lba)*bs, count*bs, true)
			k.u.stripes.unshare(written)
		}
		if err != nil {
			k.failed(err, lba, true)
			return
		}
	}
}

// compareAndWrite is atomic with regard to all other changes of the unit (SBC-3, 5.2).
func (k *commandCall) compareAndWrite() {
	r, _ := parseRange(k.cdb)
	if r.blocks > maxCompareBlocks {
		k.fail(invalidCDB(13))
		return
	}
	r, ok := k.check(0)
	if !ok || !k.writable() {
		return
	}
	bs := k.u.blockBytes()
	n := int64(r.blocks) * bs
	if k.offered != 2*n || int64(len(k.out)) < 2*n {
		k.fail(invalidCDB(13))
		return
	}
	if n == 0 {
		return
	}
	want, p := k.out[:n], k.out[n:2*n]
	have := make([]byte, n)
	release, err := k.alone(int64(r.lba)*bs, n)
	if err != nil {
		k.failed(err, r.lba, true)
		return
	}
	defer release()
	if err := k.readAt(have, int64(r.lba)*bs); err != nil {
		k.failed(err, r.lba, false)
		return
	}
	if i := differ(have, want); i >= 0 {
		k.fail(withInfo(senseData{key: keyMiscmp, code: ascMiscompare, field: -1}, uint64(i)))
		return
	}
	if err := k.writeAt(p, int64(r.lba)*bs, r.flags()); err != nil {
		k.failed(err, r.lba, true)
	}
}

// orWrite implements ORWRITE (16): it combines the data with the existing data by a bitwise OR.
func (k *commandCall) orWrite() {
	r, p, ok := k.incoming()
	if !ok {
		return
	}
	bs := k.u.blockBytes()
	have := make([]byte, min(len(p), optimalBytes))
	release, err := k.alone(int64(r.lba)*bs, int64(len(p)))
	if err != nil {
		k.failed(err, r.lba, true)
		return
	}
	defer release()
	for off := int64(r.lba) * bs; len(p) > 0; {
		part := have[:min(len(have), len(p))]
		if err := k.readAt(part, off); err != nil {
			k.failed(err, uint64(off/bs), false)
			return
		}
		for i := range part {
			part[i] |= p[i]
		}
		if err := k.writeAt(part, off, r.flags()); err != nil {
			k.failed(err, uint64(off/bs), true)
			return
		}
		p, off = p[len(part):], off+int64(len(part))
	}
}

// lbaStatus implements GET LBA STATUS (SBC-3, 5.5).
func (k *commandCall) lbaStatus() {
	lba, total := be64(k.cdb[2:]), k.u.blocks()
	if lba >= total {
		k.fail(withInfo(illegal(ascLBAOutOfRange), lba))
		return
	}
	allocated := uint64(be32(k.cdb[10:]))
	const headerLen, descriptorLen = 8, 16
	room := max(1, (int(min(allocated, maxInBytes))-headerLen)/descriptorLen)
	bs := k.u.blockBytes()
	extents, err := k.u.dev.Extents(k.ctx, nil, int64(lba)*bs, int64(total-lba)*bs, 2*room)
	if err != nil {
		k.failed(err, lba, false)
		return
	}
	out := make([]byte, headerLen, headerLen+room*descriptorLen)
	for _, run := range mapped(extents, bs) {
		if len(out) == cap(out) {
			break
		}
		out = appendBE32(appendBE64(out, lba), run.blocks)
		out = append(out, run.state, 0, 0, 0)
		lba += uint64(run.blocks)
	}
	putBE32(out, uint32(len(out)-4))
	k.respond(out, allocated)
}

// Provisioning states of GET LBA STATUS.
const (
	stateMapped      = 0
	stateDeallocated = 1
)

type lbaRun struct {
	blocks uint32
	state  byte
}

// mapped converts extents to runs of whole blocks. A block that contains any data counts as mapped. A run that
// is too long for the 32-bit block count is truncated and ends the list.
func mapped(extents []block.Extent, bs int64) []lbaRun {
	var runs []lbaRun
	var at, end int64 // bytes covered by the extents, and by the runs
	for _, e := range extents {
		at += e.Bytes
		state, to := byte(stateMapped), (at+bs-1)/bs*bs
		if e.State != block.Data {
			state, to = stateDeallocated, at/bs*bs
		}
		n := (to - end) / bs
		if n <= 0 {
			continue
		}
		if last := len(runs) - 1; last >= 0 && runs[last].state == state && int64(runs[last].blocks)+n <= 1<<32-1 {
			runs[last].blocks += uint32(n)
		} else {
			runs = append(runs, lbaRun{uint32(min(n, 1<<32-1)), state})
		}
		if n > 1<<32-1 {
			break
		}
		end = to
	}
	return runs
}
