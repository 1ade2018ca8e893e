package nfs

import (
	"encoding/binary"
	"errors"
	"io"
	"sync"
)

// The kernel's server also answers other RPC programs than NFS. By one of them, LOCALIO (400122), a client
// of Linux 6.12 or newer finds out that the server is on its own machine, and from then on uses the XFS
// directly. Its requests would no longer pass the front, which holds back the replies of a server that may
// have been replaced. So the front answers all other programs itself, as unavailable.

const (
	// Numbers of RFC 5531.
	rpcReply, progUnavail = 1, 1
	// maxRefusalBytes limits the refusals that wait for the end of a reply of the server.
	maxRefusalBytes = 4 << 10
)

// refusal returns the reply to an RPC record that calls another program than NFS, and otherwise nil.
func refusal(record []byte) []byte {
	r := xdrDecoder{rest: record}
	r.skip(markBytes)
	id := r.word()
	r.expect(rpcCall, rpcVersion)
	if r.word() == nfsProgram || r.failed {
		return nil
	}
	var out []byte
	// The zeros say that the call was accepted, and that there is no verifier.
	for _, word := range []uint32{lastFragment | 24, id, rpcReply, 0, 0, 0, progUnavail} {
		out = binary.BigEndian.AppendUint32(out, word)
	}
	return out
}

// replyWriter writes the server's records to a client, and puts refusals between them.
type replyWriter struct {
	mu     sync.Mutex
	client io.Writer
	// mark holds the first marked bytes of the next fragment. left is the number of bytes that the current
	// fragment still lacks, and continued is set if it is not the last one of its record.
	mark      [markBytes]byte
	marked    int
	left      int64
	continued bool
	waiting   []byte
}

func (r *replyWriter) between() bool { return r.marked == 0 && r.left == 0 && !r.continued }

// insert sends a record as soon as no other one is under way.
func (r *replyWriter) insert(record []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.waiting = append(r.waiting, record...); len(r.waiting) > maxRefusalBytes {
		return errors.New("too many calls of other programs than NFS")
	}
	return r.flush()
}

func (r *replyWriter) flush() (err error) {
	if len(r.waiting) > 0 && r.between() {
		_, err = r.client.Write(r.waiting)
		r.waiting = nil
	}
	return err
}

// Write passes on the next bytes of the server.
func (r *replyWriter) Write(p []byte) (written int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for written < len(p) && err == nil {
		end := written + r.follow(p[written:])
		for end < len(p) && (len(r.waiting) == 0 || !r.between()) {
			end += r.follow(p[end:])
		}
		var n int
		n, err = r.client.Write(p[written:end])
		if written += n; err == nil {
			err = r.flush()
		}
	}
	return written, err
}

// follow advances over the beginning of p, up to the end of a mark or fragment, and returns its length.
func (r *replyWriter) follow(p []byte) int {
	if r.left > 0 {
		n := min(int64(len(p)), r.left)
		r.left -= n
		return int(n)
	}
	n := copy(r.mark[r.marked:], p)
	if r.marked += n; r.marked == markBytes {
		mark := binary.BigEndian.Uint32(r.mark[:])
		r.marked, r.left, r.continued = 0, int64(mark&^lastFragment), mark&lastFragment == 0
	}
	return n
}
