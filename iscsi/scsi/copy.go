package scsi

import "math/bits"

// Limits of EXTENDED COPY, as RECEIVE COPY RESULTS reports them.
const (
	maxCopyTargets  = 4
	maxCopySegments = 32
	maxCopyList     = 4096
	// maxCopyBytes limits one segment. maxCopyChunk limits the memory that a copy uses.
	maxCopyBytes = 64 << 20
	maxCopyChunk = optimalBytes
)

var copyResultsUsage = []byte{0x1f, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04}

// Descriptor types of EXTENDED COPY (SPC-4, 6.4.5 and 6.4.6).
const (
	copyTargetIdentity  = 0xe4
	copyBlockToBlock    = 0x02
	targetLen           = 32
	blockToBlockLen     = 28
	copyHeaderLen       = 16
	copyStatusCompleted = 1
	copyStatusErrors    = 2
)

// copyResult is the outcome of a nexus's last copy, for COPY STATUS.
type copyResult struct {
	id       byte
	known    bool
	failed   bool
	segments uint16
	bytes    uint64
}

// thirdParty returns the third-party copy page (SPC-4, 7.8.17): the commands, descriptors and
// limits of EXTENDED COPY.
func (k *commandCall) thirdParty() []byte {
	descriptor := func(kind uint16, body []byte) []byte {
		for len(body)%4 != 0 {
			body = append(body, 0)
		}
		return append(appendBE16(appendBE16(nil, kind), uint16(len(body))), body...)
	}
	commands := []byte{7, opExtendedCopy, 1, actCopyLID1, opCopyResults, 4, actCopyStatus, actCopyReceiveData}
	commands = append(commands, actCopyParameters, actCopyFailedDetail)
	commands[0] = byte(len(commands) - 1)
	p := descriptor(0x0001, commands)

	parameters := make([]byte, 28)
	putBE16(parameters[4:], maxCopyTargets)
	putBE16(parameters[6:], maxCopySegments)
	putBE32(parameters[8:], maxCopyList)
	p = append(p, descriptor(0x0004, parameters)...)

	p = append(p, descriptor(0x0008, []byte{2, copyBlockToBlock, copyTargetIdentity})...)

	identifiers := make([]byte, 2)
	p = append(p, descriptor(0x000c, identifiers)...)

	general := make([]byte, 32)
	putBE32(general, 1)     // concurrent copies
	putBE32(general[4:], 1) // how many of these copies may have a list identifier
	putBE32(general[8:], maxCopyBytes)
	general[12] = k.copyGranularity()
	return append(p, descriptor(0x8001, general)...)
}

// copyGranularity returns the unit of a copy's length, as a power of 2. It is one logical block.
// Tools refuse to make copies shorter than this unit.
func (k *commandCall) copyGranularity() byte {
	return byte(bits.TrailingZeros64(uint64(k.u.blockBytes())))
}

// copyResults implements RECEIVE COPY RESULTS (SPC-4, 6.21).
func (k *commandCall) copyResults() {
	allocated := at10(k.cdb)
	id := k.cdb[2]
	if k.cdb[1]&0x1f == actCopyParameters {
		k.respond(k.copyParameters(), allocated)
		return
	}
	k.u.mu.Lock()
	last := k.u.copied[k.n]
	k.u.mu.Unlock()
	if !last.known || last.id != id {
		k.fail(invalidCDB(2))
		return
	}
	switch k.cdb[1] & 0x1f {
	case actCopyStatus:
		out := []byte{0, 0, 0, 8, copyStatusCompleted, 0, 0, 1}
		if last.failed {
			out[4] = copyStatusErrors
		}
		putBE16(out[5:], last.segments)
		mib := (last.bytes + 1<<20 - 1) >> 20
		out[7] = 2 // the unit is MiB
		k.respond(appendBE32(out, uint32(mib)), allocated)
	case actCopyReceiveData, actCopyFailedDetail: // the unit keeps no data for these actions
		k.respond([]byte{0, 0, 0, 0}, allocated)
	}
}

func (k *commandCall) copyParameters() []byte {
	out := make([]byte, 44)
	out[4] = 0x01 // SNLID
	putBE16(out[8:], maxCopyTargets)
	putBE16(out[10:], maxCopySegments)
	putBE32(out[12:], maxCopyList)
	putBE32(out[16:], maxCopyBytes)
	// The limits for inline, held and stream data stay 0. One copy may run at a time.
	putBE16(out[34:], 1)
	out[36] = 1                   // concurrent copies
	out[37] = k.copyGranularity() // data segment granularity; there is no inline or held data
	out = append(out[:43], 2, copyBlockToBlock, copyTargetIdentity)
	putBE32(out, uint32(len(out)-4))
	return out
}

// copySegment is one block-to-block segment.
type copySegment struct {
	from, to uint64
	blocks   uint16
}

// extendedCopy implements EXTENDED COPY (LID1) between two ranges of this unit. The data does not
// pass through the initiator.
func (k *commandCall) extendedCopy() {
	n := at10(k.cdb)
	if n == 0 {
		return
	}
	p := k.list(n)
	if n > maxCopyList || uint64(len(p)) < n || len(p) < copyHeaderLen {
		k.fail(illegal(ascParameterListLength))
		return
	}
	segments, s, ok := k.parseCopy(p)
	if !ok {
		k.fail(s)
		return
	}
	if !k.writable() {
		return
	}
	result := copyResult{id: p[0], known: true}
	for _, seg := range segments {
		if err := k.copyBlocks(seg); err != nil {
			result.failed = true
			k.failed(err, seg.from, true)
			break
		}
		result.segments++
		result.bytes += uint64(seg.blocks) * uint64(k.u.blockBytes())
	}
	if p[1]>>3&3 != 3 { // keep the result, unless LIST ID USAGE says that the list has no identifier
		k.u.mu.Lock()
		k.u.copied[k.n] = result
		k.u.mu.Unlock()
	}
}

// parseCopy checks the whole list before anything is copied.
func (k *commandCall) parseCopy(p []byte) ([]copySegment, senseData, bool) {
	targetBytes, segmentBytes, inline := int(be16(p[2:])), uint64(be32(p[8:])), be32(p[12:])
	switch {
	case inline != 0:
		return nil, illegal(ascInlineData), false
	case targetBytes > maxCopyTargets*targetLen:
		return nil, illegal(ascTooManyTargets), false
	case segmentBytes > maxCopySegments*blockToBlockLen:
		return nil, illegal(ascTooManySegments), false
	case uint64(copyHeaderLen+targetBytes)+segmentBytes > uint64(len(p)) || targetBytes%targetLen != 0:
		return nil, illegal(ascParameterListLength), false
	}
	targets := p[copyHeaderLen:][:targetBytes]
	for t := targets; len(t) > 0; t = t[targetLen:] {
		if t[0] != copyTargetIdentity {
			return nil, illegal(ascUnknownTargetType), false
		}
		if s, ok := k.checkTarget(t[:targetLen]); !ok {
			return nil, s, false
		}
	}
	var segments []copySegment
	for s := p[copyHeaderLen+targetBytes:][:segmentBytes]; len(s) > 0; s = s[blockToBlockLen:] {
		if s[0] != copyBlockToBlock {
			return nil, illegal(ascUnknownSegmentType), false
		}
		if len(s) < blockToBlockLen || be16(s[2:]) != blockToBlockLen-4 {
			return nil, invalidList(copyHeaderLen + targetBytes), false
		}
		count := len(targets) / targetLen
		if int(be16(s[4:])) >= count || int(be16(s[6:])) >= count {
			return nil, senseData{key: keyCopy, code: ascUnreachableCopy, field: -1}, false
		}
		seg := copySegment{from: be64(s[12:]), to: be64(s[20:]), blocks: be16(s[10:])}
		total := k.u.blocks()
		if seg.from > total || uint64(seg.blocks) > total-seg.from || seg.to > total ||
			uint64(seg.blocks) > total-seg.to {
			return nil, withInfo(senseData{key: keyCopy, code: ascNone, field: -1}, seg.from), false
		}
		if int64(seg.blocks)*k.u.blockBytes() > maxCopyBytes {
			return nil, invalidList(copyHeaderLen + targetBytes), false
		}
		segments = append(segments, seg)
	}
	return segments, senseData{}, true
}

// checkTarget reports whether an identification descriptor (SPC-4, 6.4.5.4) names this unit by one
// of its designators.
func (k *commandCall) checkTarget(t []byte) (senseData, bool) {
	if t[1]&0x1f != 0 { // the device type; the kind of LU identifier is ignored
		return illegal(ascUnknownTargetType), false
	}
	set, kind, n := t[4]&0x0f, t[5]&0x3f, int(t[7])
	if n > 20 {
		return invalidList(copyHeaderLen), false
	}
	for own := k.identity(k.u.dev.Geometry()); len(own) >= 4; own = own[4+int(own[3]):] {
		if own[0]&0x0f != set || own[1]&0x3f != kind {
			continue
		}
		// A descriptor has room for 20 bytes, so longer designators are cut.
		if id := own[4:][:own[3]]; string(id[:min(len(id), 20)]) == string(t[8:8+n]) {
			return senseData{}, true
		}
	}
	return senseData{key: keyCopy, code: ascUnreachableCopy, field: -1}, false
}

// copyBlocks copies the data as it was at the start, even if the ranges overlap: it copies in the
// direction in which no block is overwritten before it is read.
func (k *commandCall) copyBlocks(seg copySegment) error {
	bs := k.u.blockBytes()
	n := int64(seg.blocks) * bs
	buf := k.scratch(min(n, maxCopyChunk))
	written := stripesOf(int64(seg.to)*bs, n)
	if err := k.u.stripes.share(k.ctx, written); err != nil {
		return err
	}
	defer k.u.stripes.unshare(written)
	for done := int64(0); done < n; {
		p := buf[:min(int64(len(buf)), n-done)]
		at := done
		if seg.from < seg.to {
			at = n - done - int64(len(p))
		}
		if err := k.readAt(p, int64(seg.from)*bs+at); err != nil {
			return err
		}
		if err := k.writeAt(p, int64(seg.to)*bs+at, 0); err != nil {
			return err
		}
		done += int64(len(p))
	}
	return nil
}
