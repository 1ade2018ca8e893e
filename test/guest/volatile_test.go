//go:build system || long

package guest

import (
	"bytes"
	"context"
	"maps"
	"net"
	"sync"
	"testing"

	"firn.io/firn/nbd"
)

const (
	volatileBytes = 2 << 30
	sectorBytes   = 512
	// cutAfter is the number of batches after which an armed drive loses power.
	cutAfter = 8
)

// volatileDrive is an NBD server with a write cache. A power cut drops all that was neither flushed nor
// written with FUA.
type volatileDrive struct {
	addr       string
	ignoresFUA bool

	mu            sync.Mutex
	medium, cache map[int64][]byte // by sector; nil is zeros
	armed         bool
	streak        int  // batches that count towards cutAfter
	cut           bool // nothing reaches the medium any more, although the drive still answers
	unflushed     bool // a flush starts the streak anew, since it would hide a loss
	// commands has, for each batch of Firn's log, the number of writes and flushes up to the next one.
	commands []int
}

// powerOn serves the medium, with an empty cache, until the test ends.
func (d *volatileDrive) powerOn(t *testing.T, ignoresFUA bool) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	if d.medium == nil {
		d.medium = map[int64][]byte{}
	}
	*d = volatileDrive{addr: l.Addr().String(), ignoresFUA: ignoresFUA, medium: d.medium, cache: map[int64][]byte{}}
	info := nbd.Info{Name: "drive", MinBlock: sectorBytes, Offers: nbd.OffersOf(d)}
	server := nbd.NewServer(nbd.Fixed{{Info: info, Backend: d}}, nbd.Options{})
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) }) // it ends with ErrServerClosed
	t.Cleanup(func() { server.Close(); serving.Wait() })
}

func (d *volatileDrive) locked(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f()
}

func (d *volatileDrive) isCut() (cut bool) {
	d.locked(func() { cut = d.cut })
	return cut
}

func (d *volatileDrive) Size() (int64, error) { return volatileBytes, nil }
func (d *volatileDrive) Sync() error          { return d.FlushContext(context.Background()) }

func (d *volatileDrive) ReadAt(p []byte, off int64) (int, error) {
	return len(p), d.ReadContext(context.Background(), p, off)
}

func (d *volatileDrive) WriteAt(p []byte, off int64) (int, error) {
	return len(p), d.WriteContext(context.Background(), p, off, 0)
}

func (d *volatileDrive) ReadContext(_ context.Context, p []byte, off int64) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	clear(p)
	for at := 0; at < len(p); at += sectorBytes {
		sector := (off + int64(at)) / sectorBytes
		data, cached := d.cache[sector]
		if !cached {
			data = d.medium[sector]
		}
		copy(p[at:], data)
	}
	return nil
}

func (d *volatileDrive) WriteContext(_ context.Context, p []byte, off int64, f nbd.Flags) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	fua := f&nbd.FUA != 0
	if bytes.HasPrefix(p, []byte("FRNL")) {
		d.commands = append(d.commands, 0)
		if d.armed {
			d.streak++
		}
	}
	d.count()
	for at := 0; at < len(p); at += sectorBytes {
		d.store((off+int64(at))/sectorBytes, p[at:at+sectorBytes], fua)
		d.cut = d.cut || d.streak > cutAfter // which tears this write
	}
	return nil
}

func (d *volatileDrive) WriteZeroes(_ context.Context, off, n int64, f nbd.Flags) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.count()
	for at := off; at < off+n; at += sectorBytes {
		d.store(at/sectorBytes, nil, f&nbd.FUA != 0)
	}
	return nil
}

func (d *volatileDrive) store(sector int64, data []byte, fua bool) {
	if bytes.Count(data, []byte{0}) == len(data) {
		data = nil
	}
	delete(d.cache, sector)
	switch {
	case data == nil && d.medium[sector] == nil:
	case fua && !d.ignoresFUA && !d.cut:
		d.medium[sector] = bytes.Clone(data)
	default:
		d.cache[sector] = bytes.Clone(data)
	}
}

func (d *volatileDrive) FlushContext(context.Context) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.count()
	if d.unflushed {
		d.streak = 0
	}
	if !d.cut {
		maps.Copy(d.medium, d.cache)
		clear(d.cache)
	}
	return nil
}

func (d *volatileDrive) count() {
	if n := len(d.commands); n > 0 {
		d.commands[n-1]++
	}
}
