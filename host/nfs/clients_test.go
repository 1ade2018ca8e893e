package nfs

import (
	"context"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/attach"
)

// upcall sends a message of the kernel. It returns the ids in the replies before the last one, and the
// status of that.
func upcall(c *lockClients, command byte, id string) (ids []string, status unix.Errno, err error) {
	call := [upcallBytes]byte{1, command}
	binary.NativeEndian.PutUint16(call[bodyOffset:], uint16(copy(call[bodyOffset+2:], id)))
	replies, err := c.respond(call)
	for _, r := range replies {
		if status = unix.Errno(-int16(binary.NativeEndian.Uint16(r[statusOffset:]))); status == unix.EINPROGRESS {
			ids = append(ids, string(r[bodyOffset+2:][:binary.NativeEndian.Uint16(r[bodyOffset:])]))
		}
	}
	return ids, status, err
}

func TestWhoMayReclaim(t *testing.T) {
	dir := t.TempDir()
	var c *lockClients
	restart := func(volume string, want ...string) {
		t.Helper()
		c = must(openClients(dir, volume))
		file := c.file
		t.Cleanup(func() { file.Close() })
		if got, status, err := upcall(c, cldGraceStart, ""); !slices.Equal(got, want) || status != 0 || err != nil {
			t.Fatalf("%q may reclaim (%v, %v); want %q", got, status, err, want)
		}
	}
	do := func(command byte, id string, want unix.Errno) {
		t.Helper()
		if _, status, err := upcall(c, command, id); status != want || (err != nil) != (want == unix.EIO) {
			t.Fatalf("command %d for %.20q: %v, %v", command, id, status, err)
		}
	}
	restart("v")
	for _, id := range []string{"a", "b", "c", "a"} {
		do(cldCreate, id, 0)
	}
	do(cldCreate, strings.Repeat("x", slotBytes), unix.EINVAL)
	do(cldRemove, "b", 0)
	restart("v", "a", "c")
	do(cldCreate, "a", 0)
	restart("v", "a", "c") // the grace period was not over
	do(cldCreate, "c", 0)
	do(cldGraceDone, "", 0)
	restart("v", "c")

	// During an outage, neither the end of the grace period nor that of a lease drops a client.
	f := newProxy(quiet, nil, "home", "a")
	ctx, end := context.WithCancelCause(t.Context())
	c.mayForget = func() bool { return f.mayForget(ctx, end) }
	f.changed(attach.Status{Live: 0})
	do(cldGraceDone, "", 0)
	f.changed(attach.Status{Live: 1})
	do(cldRemove, "c", 0)
	if why := context.Cause(ctx); why != errOutage {
		t.Errorf("the run has kept a client that the kernel has dropped, and has ended with %v", why)
	}
	restart("v", "c")
	restart("clone")
	c.file.Close()
	do(cldCreate, "a", unix.EIO)
}

func TestFormatOfClients(t *testing.T) {
	dir := t.TempDir()
	text := make([]byte, 2<<20)
	copy(text, "firn-fs clients 1\nv")
	copy(text[512:], "\x04web1")
	write := func() {
		if err := os.WriteFile(filepath.Join(dir, "clients"), text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write()
	c := must(openClients(dir, "v"))
	defer c.file.Close()
	if got, _, _ := upcall(c, cldGraceStart, ""); !slices.Equal(got, []string{"web1"}) {
		t.Errorf("version 1 has %q", got)
	}
	copy(text, "firn-fs clients 2")
	write()
	if _, err := openClients(dir, "v"); !errors.Is(err, block.Unsupported) {
		t.Errorf("version 2: %v", err)
	}
}

func FuzzUpcall(f *testing.F) {
	c := must(openClients(f.TempDir(), "v"))
	defer c.file.Close()
	f.Add([]byte{1, cldRemove, 0, 0, 1, 2, 3, 4, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, data []byte) {
		var call [upcallBytes]byte
		copy(call[:], data)
		replies, err := c.respond(call)
		if err != nil || [4]byte(replies[len(replies)-1][4:]) != [4]byte(call[4:]) {
			t.Errorf("the last reply is not for this call: %v", err)
		}
	})
}
