package nfs

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// The list of clients is a file of fixed-size slots (docs/internals/format/fs.md). It is written in full when it is
// created, and afterwards only overwritten in place, so that updates work even on a full file system. A slot lies
// within one sector, so it is never torn.
const (
	clientsMagic = "firn-fs clients "
	clientsHead  = clientsMagic + "1\n"
	slotBytes    = 256
	// maxClients is the number of slots after the header. A slot holds a one-byte length and a client id.
	maxClients = 8191
)

// lockClients lists the NFS clients that may hold locks. After a failover, the kernel lets only these
// clients reclaim locks, and grants no new locks until they have done so or the grace period is over.
type lockClients struct {
	file *os.File
	// ids has the id in each slot after the head, or "".
	ids []string
	// seen holds the clients that have connected since this list was opened.
	seen map[string]bool
	// mayForget is called before a client is dropped from the list. If it returns false, the client stays listed,
	// and this server must send no more replies: it might give away locks that the client can still reclaim from
	// the next server.
	mayForget func() bool
}

// openClients opens the list in dir. volume is the UUID of the volume. A list that was written for another UUID is
// reset, so a clone begins without clients.
func openClients(dir, volume string) (*lockClients, error) {
	path := filepath.Join(dir, "clients")
	empty := make([]byte, (1+maxClients)*slotBytes)
	copy(empty, clientsHead+volume)
	text, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	case bytes.HasPrefix(text, []byte(clientsMagic)) && !bytes.HasPrefix(text, []byte(clientsHead)):
		return nil, block.Errorf(block.Unsupported, "a newer release has served this file system: upgrade Firn here")
	}
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	c := &lockClients{file: f, ids: make([]string, maxClients), seen: map[string]bool{},
		mayForget: func() bool { return true }}
	if len(text) != len(empty) || !bytes.Equal(text[:slotBytes], empty[:slotBytes]) {
		// Write the header last, because it marks the rest of the file as valid.
		if err = c.write(empty[slotBytes:], slotBytes); err == nil {
			err = c.write(empty[:slotBytes], 0)
		}
		if err != nil {
			return nil, errors.Join(err, f.Close())
		}
		return c, nil
	}
	for i := range c.ids {
		slot := text[(1+i)*slotBytes:]
		c.ids[i] = string(slot[1 : 1+int(slot[0])])
	}
	return c, nil
}

// write writes durably. On XFS, the fsync of a new file also makes its path durable.
func (c *lockClients) write(p []byte, off int64) error {
	if _, err := c.file.WriteAt(p, off); err != nil {
		return err
	}
	return c.file.Sync()
}

func (c *lockClients) set(i int, id string) error {
	slot := make([]byte, slotBytes)
	slot[0] = byte(copy(slot[1:], id))
	c.ids[i] = id
	return c.write(slot, int64(1+i)*slotBytes)
}

// The kernel's messages, in version 1 (include/uapi/linux/nfsd/cld.h). They are in the machine's byte
// order: version (8 bits), command (8), status (16), number (32), and a length (16) with an id.
const (
	upcallBytes  = 10 + 1024
	statusOffset = 2
	bodyOffset   = 8

	cldCreate     = 0
	cldRemove     = 1
	cldGraceDone  = 3
	cldGraceStart = 4
	cldGetVersion = 5
)

// respond handles one message from the kernel, and returns the replies to send. The kernel waits for the last
// reply, so there are replies even if err is not nil. The list must not be used after an error.
func (c *lockClients) respond(call [upcallBytes]byte) (replies [][upcallBytes]byte, err error) {
	reply := func(status unix.Errno) {
		binary.NativeEndian.PutUint16(call[statusOffset:], uint16(-int16(status)))
		replies = append(replies, call)
	}
	name := call[bodyOffset+2:]
	id := string(name[:min(len(name), int(binary.NativeEndian.Uint16(call[bodyOffset:])))])
	var status unix.Errno
	switch call[1] {
	case cldGetVersion:
		call[bodyOffset] = 1
	case cldGraceStart:
		for _, id := range c.ids {
			if id != "" {
				binary.NativeEndian.PutUint16(call[bodyOffset:], uint16(copy(name, id)))
				reply(unix.EINPROGRESS)
			}
		}
	case cldCreate:
		free := slices.Index(c.ids, "")
		switch {
		case id == "" || len(id) >= slotBytes:
			status = unix.EINVAL
		case slices.Contains(c.ids, id):
			c.seen[id] = true
		case free < 0:
			status = unix.ENOSPC
		default:
			c.seen[id], err = true, c.set(free, id)
		}
	case cldRemove:
		delete(c.seen, id)
		if i := slices.Index(c.ids, id); i >= 0 && id != "" && c.mayForget() {
			err = c.set(i, "")
		}
	case cldGraceDone:
		// The grace period is over. The locks of clients that did not reconnect may now go to others, so those
		// clients must never be allowed to reclaim them.
		for i, id := range c.ids {
			if id != "" && !c.seen[id] && err == nil && c.mayForget() {
				err = c.set(i, "")
			}
		}
	default:
		status = unix.EOPNOTSUPP
	}
	if err != nil {
		status = unix.EIO
	}
	reply(status)
	return replies, err
}
