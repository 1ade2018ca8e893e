package wire

import (
	"firn.io/firn/internal/block"
)

// CopyKind is the kind of a request that a lagging replica sends to another replica (C3). The values
// are part of the protocol.
type CopyKind uint8

const (
	// CopyOpen asks for a view of the group's state at index At or later.
	CopyOpen CopyKind = 1
	// CopyScan asks for the records of the view with keys in [From, To).
	CopyScan CopyKind = 2
	// CopyData asks for blocks. The answer has all of them in its only payload, one run after the
	// other.
	CopyData CopyKind = 3
	// CopyClose releases the view. It has no answer.
	CopyClose CopyKind = 4
)

// Limits of a copy's messages.
const (
	// MaxCopyKeyBytes bounds a record's key.
	MaxCopyKeyBytes = 64
	// MaxCopyRuns bounds the runs of one CopyData.
	MaxCopyRuns = 256
	// MaxCopyBlocks bounds the blocks of all runs together.
	MaxCopyBlocks = 256
	// MaxCopyScanBytes bounds the answer to a scan: once its records reach this size, no more are
	// added. A single record may be larger.
	MaxCopyScanBytes = 96 << 10
)

// CopyRequest is one request. ID is unique per sender of requests.
type CopyRequest struct {
	ID    uint64
	Kind  CopyKind
	Group block.GroupID
	View  uint64 // all but CopyOpen

	// For CopyOpen: the replica that asks, and the index that the view must have reached.
	Replica block.ReplicaID
	At      uint64

	// For CopyScan.
	From, To []byte

	// For CopyData.
	Runs []CopyRun
}

// CopyRun selects blocks from the extent that Key names in the view: Count blocks, after the first Skip.
type CopyRun struct {
	Key         []byte
	Skip, Count uint8
}

// CopyStatus is the outcome of a request. The values are part of the protocol.
type CopyStatus uint8

const (
	// CopyOK: the answer is in the message.
	CopyOK CopyStatus = 1
	// CopyGone: the view no longer exists, or never did.
	CopyGone CopyStatus = 2
	// CopyBusy: there are already too many views or requests.
	CopyBusy CopyStatus = 3
	// CopyUnable: this node has no replica of the group that has applied enough.
	CopyUnable CopyStatus = 4
	// CopyFailed: the requested data cannot be read, or the request is invalid.
	CopyFailed CopyStatus = 5
)

// CopyResponse answers the request with its ID.
type CopyResponse struct {
	ID     uint64
	Status CopyStatus
	View   uint64
	// Bytes is the approximate size of the view's data (CopyOpen). For CopyData, it is the share of the time
	// that the sender's disk can spare for this copy, in thousandths; older nodes send 0.
	Bytes uint64
	// Records is the result of a scan. Next is the key at which to continue, or nil at the end.
	Records []CopyRecord
	Next    []byte
}

// CopyRecord is a record as stored in the index, but without the local replica id in its key.
type CopyRecord struct {
	Key, Value []byte
}

// AppendCopyRequest appends the encoding of q to dst.
func AppendCopyRequest(dst []byte, q *CopyRequest) []byte {
	dst = append(dst, byte(q.Kind), 0, 0, 0)
	dst = appendU64(dst, q.ID)
	dst = appendU64(dst, uint64(q.Group))
	dst = appendU64(dst, q.View)
	switch q.Kind {
	case CopyOpen:
		dst = appendU64(appendU64(dst, uint64(q.Replica)), q.At)
	case CopyScan:
		dst = append(append(dst, byte(len(q.From))), q.From...)
		dst = append(append(dst, byte(len(q.To))), q.To...)
	case CopyData:
		dst = appendU16(dst, uint16(len(q.Runs)))
		for i := range q.Runs {
			r := &q.Runs[i]
			dst = append(append(dst, byte(len(r.Key))), r.Key...)
			dst = append(dst, r.Skip, r.Count)
		}
	}
	return dst
}

// key reads a key and its length.
func (r *fieldReader) key() []byte {
	n := int(r.u8())
	if n > MaxCopyKeyBytes {
		r.short, r.p = true, nil
		return nil
	}
	return r.value(n)
}

// DecodeCopyRequest is the inverse of AppendCopyRequest. Its errors are of kind Invalid or
// Unsupported.
func DecodeCopyRequest(p []byte, q *CopyRequest) error {
	r := &fieldReader{p: p}
	*q = CopyRequest{Kind: CopyKind(r.u8())}
	if r.u8() != 0 || r.u16() != 0 {
		return block.Errorf(block.Unsupported, "a copy's question with flags")
	}
	q.ID, q.Group, q.View = r.u64(), block.GroupID(r.u64()), r.u64()
	switch q.Kind {
	case CopyOpen:
		q.Replica, q.At = block.ReplicaID(r.u64()), r.u64()
	case CopyScan:
		q.From, q.To = r.key(), r.key()
	case CopyData:
		n := int(r.u16())
		if n > MaxCopyRuns {
			return block.Errorf(block.Invalid, "a copy's question for %d runs", n)
		}
		blocks := 0
		for range n {
			if r.short {
				break
			}
			run := CopyRun{Key: r.key(), Skip: r.u8(), Count: r.u8()}
			blocks += int(run.Count)
			q.Runs = append(q.Runs, run)
		}
		if blocks > MaxCopyBlocks || blocks == 0 && !r.short {
			return block.Errorf(block.Invalid, "a copy's question for %d blocks", blocks)
		}
	case CopyClose:
	default:
		return block.Errorf(block.Unsupported, "a copy's question of kind %d", q.Kind)
	}
	return r.end("a copy's question")
}

// AppendCopyResponse appends the encoding of a to dst.
func AppendCopyResponse(dst []byte, a *CopyResponse) []byte {
	dst = append(dst, byte(a.Status), 0, 0, 0)
	dst = appendU64(dst, a.ID)
	dst = appendU64(dst, a.View)
	dst = appendU64(dst, a.Bytes)
	dst = append(append(dst, byte(len(a.Next))), a.Next...)
	dst = appendU32(dst, uint32(len(a.Records)))
	for i := range a.Records {
		rec := &a.Records[i]
		dst = append(append(dst, byte(len(rec.Key))), rec.Key...)
		dst = appendU32(dst, uint32(len(rec.Value)))
		dst = append(dst, rec.Value...)
	}
	return dst
}

// DecodeCopyResponse is the inverse of AppendCopyResponse. Records share no memory with p. Its errors
// are of kind Invalid or Unsupported.
func DecodeCopyResponse(p []byte, a *CopyResponse) error {
	r := &fieldReader{p: p}
	*a = CopyResponse{Status: CopyStatus(r.u8())}
	if a.Status < CopyOK || a.Status > CopyFailed || r.u8() != 0 || r.u16() != 0 {
		return block.Errorf(block.Unsupported, "a copy's answer with status %d, or flags", a.Status)
	}
	a.ID, a.View, a.Bytes = r.u64(), r.u64(), r.u64()
	if a.Next = r.key(); len(a.Next) == 0 {
		a.Next = nil
	}
	n := r.u32()
	if uint64(n)*5 > uint64(len(r.p)) {
		return block.Errorf(block.Invalid, "a copy's answer of %d records in %d bytes", n, len(r.p))
	}
	for range n {
		if r.short {
			break
		}
		rec := CopyRecord{Key: r.key()}
		size := r.u32()
		if uint64(size) > uint64(len(r.p)) {
			r.short = true
			break
		}
		rec.Value = r.value(int(size))
		a.Records = append(a.Records, rec)
	}
	return r.end("a copy's answer")
}
