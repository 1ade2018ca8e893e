package nfs

import (
	"bufio"
	"encoding/binary"
	"errors"
	"net"
	"slices"
)

// A punched hole or a truncation must be durable when its call returns: the client has no dirty pages, so
// its fsync sends nothing. But XFS zeroes partial blocks only in its page cache, and the kernel's NFS server
// commits only the metadata. After a crash, the old bytes would be back. So Firn adds a COMMIT to each such
// call, and the kernel syncs that file before it replies. The client reads only the results that it asked
// for, so it would not learn that the COMMIT failed.

// Numbers of RFC 5531 (RPC), RFC 8881 and RFC 7862 (NFS 4.1 and 4.2).
const (
	markBytes    = 4
	lastFragment = 1 << 31

	rpcCall, rpcVersion    = 0, 2
	nfsProgram, nfsVersion = 100003, 4
	procCompound           = 1

	opCommit, opPutFH, opSetattr, opSequence, opDeallocate = 5, 22, 34, 53, 62
	// sequenceBytes and commitBytes are the lengths of those operations' arguments.
	sequenceBytes, commitBytes = 32, 12
	stateIDBytes               = 16
	// sizeAttribute is the bit for the file size in the first word of an attribute bitmap. No attribute with a
	// lower bit is writable, so the size is the first value in a SETATTR.
	sizeAttribute = 1 << 4
)

const (
	// maxCallBytes exceeds the size of any call that needs a COMMIT, even with the longest credentials and file
	// handle.
	maxCallBytes = 2 << 10
	// xfsBlockBytes is the block size of the file system.
	xfsBlockBytes = 4096
	// callBufferBytes is the size of the read buffer. A small WRITE fits in whole; most of a large one bypasses
	// the buffer.
	callBufferBytes = 16 << 10
)

// commitConn is the connection of a client. Reads return its calls, with a COMMIT added where needed,
// and without those of other programs than NFS, which it refuses.
type commitConn struct {
	net.Conn
	in  *bufio.Reader
	out replyWriter
	// changed holds the unread part of a call to which a COMMIT was added. left is the number of unread bytes in a
	// fragment that is passed through unchanged.
	changed []byte
	left    int64
	// continued is set if the next fragment does not begin a record.
	continued bool
}

func addCommits(client net.Conn) *commitConn {
	return &commitConn{Conn: client, in: bufio.NewReaderSize(client, callBufferBytes), out: replyWriter{client: client}}
}

func (c *commitConn) Write(p []byte) (int, error) { return c.out.Write(p) }

func (c *commitConn) Read(p []byte) (int, error) {
	for len(c.changed) == 0 && c.left == 0 {
		if err := c.nextFragment(); err != nil {
			return 0, err
		}
	}
	if len(c.changed) > 0 {
		n := copy(p, c.changed)
		c.changed = c.changed[n:]
		return n, nil
	}
	n, err := c.in.Read(p[:min(int64(len(p)), c.left)])
	c.left -= int64(n)
	return n, err
}

func (c *commitConn) nextFragment() error {
	head, err := c.in.Peek(markBytes)
	if err != nil {
		return err
	}
	mark := binary.BigEndian.Uint32(head)
	last, size := mark&lastFragment != 0, markBytes+int64(mark&^lastFragment)
	if last && !c.continued && size <= maxCallBytes { // Linux sends each call as one fragment
		record, err := c.in.Peek(int(size))
		if err != nil {
			return err
		}
		if reply := refusal(record); reply != nil {
			_, err = c.in.Discard(len(record))
			return errors.Join(err, c.out.insert(reply))
		}
		if c.changed = withCommit(record); c.changed != nil {
			_, err = c.in.Discard(len(record))
			return err
		}
	}
	c.left, c.continued = size, !last
	return nil
}

// withCommit returns a copy of an RPC record, with a COMMIT of the whole file appended. It returns nil if the
// record needs no COMMIT. A record needs one if it is a COMPOUND that begins with SEQUENCE and PUTFH, as those of
// Linux do, and its next operation may zero part of a block.
func withCommit(record []byte) []byte {
	r := xdrDecoder{rest: record}
	r.skip(markBytes + 4) // and the id of the call
	r.expect(rpcCall, rpcVersion, nfsProgram, nfsVersion, procCompound)
	for range 2 { // credentials and verifier
		r.word()
		r.skipOpaque()
	}
	r.skipOpaque() // the tag
	r.word()       // the minor version
	countAt := len(record) - len(r.rest)
	count := r.word()
	r.expect(opSequence)
	r.skip(sequenceBytes)
	r.expect(opPutFH)
	r.skipOpaque()
	if !zeroes(&r) || r.failed {
		return nil
	}
	out := binary.BigEndian.AppendUint32(slices.Clone(record), opCommit)
	out = append(out, make([]byte, commitBytes)...) // offset 0 and count 0: the whole file
	binary.BigEndian.PutUint32(out, lastFragment|uint32(len(out)-markBytes))
	binary.BigEndian.PutUint32(out[countAt:], count+1)
	return out
}

// zeroes reports whether the next operation may zero a part of a block.
func zeroes(r *xdrDecoder) bool {
	if op := r.word(); op != opSetattr {
		return op == opDeallocate
	}
	r.skip(stateIDBytes)
	words := int64(r.word())
	if words == 0 || r.word()&sizeAttribute == 0 {
		return false
	}
	r.skip(4*(words-1) + 4 + 4) // the rest of the bitmap, the length of the values, the high word of the size
	return r.word()%xfsBlockBytes != 0
}

// xdrDecoder decodes XDR (RFC 4506). Once input is missing or not as expected, the field "failed" is
// set and stays set.
type xdrDecoder struct {
	rest   []byte
	failed bool
}

func (r *xdrDecoder) skip(n int64) {
	if r.failed = r.failed || n > int64(len(r.rest)); !r.failed {
		r.rest = r.rest[n:]
	}
}

func (r *xdrDecoder) word() uint32 {
	at := r.rest
	if r.skip(4); r.failed {
		return 0
	}
	return binary.BigEndian.Uint32(at)
}

func (r *xdrDecoder) skipOpaque() { r.skip((int64(r.word()) + 3) &^ 3) }

func (r *xdrDecoder) expect(words ...uint32) {
	for _, want := range words {
		if r.word() != want {
			r.failed = true
		}
	}
}
