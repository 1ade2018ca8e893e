package nbd_test

import (
	"bytes"
	"context"
	"sync"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/payload"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/device"
	"firn.io/firn/nbd/wire"
)

// keeping is a device that keeps the memory of all writes, as a volume does for a while.
type keeping struct {
	*blocktest.Device

	mu     sync.Mutex
	kept   []*payload.Buf
	copied int
}

func (d *keeping) WriteAt(ctx context.Context, p []byte, off int64, f block.Flags) error {
	d.mu.Lock()
	d.copied++
	d.mu.Unlock()
	return d.Device.WriteAt(ctx, p, off, f)
}

func (d *keeping) WriteBuf(ctx context.Context, b *payload.Buf, off int64, f block.Flags) error {
	d.mu.Lock()
	d.kept = append(d.kept, b)
	d.mu.Unlock()
	return d.Device.WriteAt(ctx, b.Bytes(), off, f)
}

// TestWritesAreNotCopied checks that a device gets the memory that the server has read a payload
// into, and that the server does not use this memory again.
func TestWritesAreNotCopied(t *testing.T) {
	d := &keeping{Device: blocktest.New(blocktest.Options{Name: "vol", Bytes: volBytes})}
	addr, _ := serve(t, nbd.Fixed{*device.Export(d, nil)}, nbd.Options{})
	c := dial(t, addr, client.Options{})
	sizes := []int{512, 4096, 4096, 64 << 10, 64 << 10, 1 << 20, 1 << 20}
	for i, n := range sizes {
		p := bytes.Repeat([]byte{byte(i + 1)}, n)
		if err := c.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: p}); err != nil {
			t.Fatal(err)
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.kept) != len(sizes) || d.copied != 0 {
		t.Fatalf("%d of %d writes were handed over, %d were to be copied", len(d.kept), len(sizes), d.copied)
	}
	for i, b := range d.kept {
		if !bytes.Equal(b.Bytes(), bytes.Repeat([]byte{byte(i + 1)}, sizes[i])) {
			t.Errorf("the memory of write %d was used again", i)
		}
		b.Release()
	}
}
