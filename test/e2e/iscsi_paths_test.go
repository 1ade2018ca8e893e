//go:build e2e || system || long

package e2e

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// twoPortals starts etcd, a node and two gateways that serve iSCSI, and creates a volume v.
func twoPortals(t testing.TB) (both [2]*process.Role) {
	t.Helper()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node1")+"=20G")
	for i := range both {
		both[i] = process.Gateway(t, etcd, dir, fmt.Sprint("gw", i+1), "--iscsi", process.Addr(t))
	}
	both[0].Command("volume", "create", "v", "64M")
	return both
}

// path is a session through one portal, and the logical unit in it.
type path struct {
	t   testing.TB
	c   *iscsitest.Client
	dev *iscsitest.Device
}

func enterPath(t testing.TB, s *process.Role) (*path, error) {
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	c, err := iscsitest.Dial(ctx, s.ISCSI, "iqn.2026-11.io.firn.test:a", iscsi.NamePrefix+"v")
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { c.Close() })
	dev, err := iscsitest.NewDevice(ctx, c)
	return &path{t, c, dev}, err
}

func mustEnter(t testing.TB, s *process.Role) *path {
	t.Helper()
	p, err := enterPath(t, s)
	if err != nil {
		t.Fatalf("enter through %s: %v", s.ISCSI, err)
	}
	return p
}

// command runs a command, repeating it past pending unit attentions. It returns the sense key and
// code, 0 for GOOD, and the received data.
func (p *path) command(cdb, out []byte, in int) (sense uint32, data []byte) {
	p.t.Helper()
	for range 20 {
		data = make([]byte, in)
		r, err := p.c.Do(p.t.Context(), cdb, out, data)
		switch {
		case err != nil:
			p.t.Fatalf("command %x: %v", cdb[0], err)
		case r.Status == 0:
			return 0, data[:r.Moved]
		case r.Status != 2 || len(r.Sense) < 14:
			p.t.Fatalf("command %x: status %#x", cdb[0], r.Status)
		}
		if sense = uint32(r.Sense[2])<<16 | uint32(binary.BigEndian.Uint16(r.Sense[12:])); sense>>16 != 6 {
			return sense, nil
		}
	}
	p.t.Fatalf("command %x: nothing but unit attentions", cdb[0])
	return 0, nil
}

func cdb(n int, at map[int]byte) []byte {
	c := make([]byte, n)
	for i, b := range at {
		c[i] = b
	}
	return c
}

var (
	testUnitReady = cdb(6, nil)
	portGroups    = cdb(12, map[int]byte{0: 0xa3, 1: 0x0a, 8: 4})
	read4K        = cdb(16, map[int]byte{0: 0x88, 13: 8})
)

const standbyOK, inStandby = uint32(0), uint32(0x2040b)

// groups returns the states of the target port groups.
func (p *path) groups() map[uint16]byte {
	p.t.Helper()
	_, data := p.command(portGroups, nil, 1024)
	out := map[uint16]byte{}
	for d := data[4:]; len(d) >= 8; d = d[8+4*int(d[7]):] {
		out[binary.BigEndian.Uint16(d[2:])] = d[0] & 0x0f
	}
	return out
}

// page returns a page of vital product data.
func (p *path) page(n byte) []byte {
	p.t.Helper()
	_, data := p.command(cdb(6, map[int]byte{0: 0x12, 1: 1, 2: n, 3: 1}), nil, 256)
	return data
}

// activate asks for the group to become active/optimized.
func (p *path) activate(group uint16) uint32 {
	p.t.Helper()
	list := make([]byte, 8)
	binary.BigEndian.PutUint16(list[6:], group)
	sense, _ := p.command(cdb(12, map[int]byte{0: 0xa4, 1: 0x0a, 9: 8}), list, 0)
	return sense
}

func awaitGroups(p *path, first, second byte) {
	p.t.Helper()
	process.Until(p.t, fmt.Sprintf("the states %d and %d", first, second), func() bool {
		g := p.groups()
		return g[1] == first && g[2] == second
	})
}

// TestStandbyPath checks a session at a gateway that does not own the volume. The session is
// standby: commands that only inquire are answered, and none of them moves the volume. SET TARGET
// PORT GROUPS moves it, even from a live owner, whose session then becomes standby.
func TestStandbyPath(t *testing.T) {
	t.Parallel()
	both := twoPortals(t)
	a := mustEnter(t, both[0])
	data := bytes.Repeat([]byte{7}, 4096)
	if err := a.dev.WriteAt(t.Context(), data, 0, 0); err != nil {
		t.Fatal(err)
	}
	b := mustEnter(t, both[1])
	for range 3 { // probes do not move the volume
		for name, p := range map[string]*path{"owner": a, "other": b} {
			if g := p.groups(); len(g) != 2 || g[1] != 0 || g[2] != 2 {
				t.Errorf("%s: groups %v", name, g)
			}
		}
		if sense, _ := b.command(testUnitReady, nil, 0); sense != inStandby {
			t.Errorf("TEST UNIT READY: %05x", sense)
		}
		if sense, _ := b.command(read4K, nil, 4096); sense != inStandby {
			t.Errorf("READ: %05x", sense)
		}
	}
	if g := b.dev.Geometry().SizeBytes; g != 64<<20 {
		t.Errorf("the other path tells %d bytes", g)
	}
	if !bytes.Equal(a.page(0x80), b.page(0x80)) {
		t.Error("the serial numbers differ")
	}
	ia, ib := a.page(0x83), b.page(0x83)
	if naa := 4 + 4 + 8; !bytes.Equal(ia[:naa], ib[:naa]) || bytes.Equal(ia, ib) {
		t.Errorf("identities:\n% x\n% x", ia, ib)
	}
	found := process.Run(t, "iscsi-ls", "iscsi://"+both[1].ISCSI)
	for i, s := range both {
		if want := fmt.Sprintf("%s,%d", s.ISCSI, i+1); !strings.Contains(found, want) {
			t.Errorf("discovery does not tell %s:\n%s", want, found)
		}
	}

	if sense := b.activate(2); sense != 0 {
		t.Fatalf("SET TARGET PORT GROUPS: %05x", sense)
	}
	awaitGroups(a, 2, 0)
	awaitGroups(b, 2, 0)
	if sense, _ := a.command(read4K, nil, 4096); sense != inStandby {
		t.Errorf("READ through the first after the move: %05x", sense)
	}
	if sense, got := b.command(read4K, nil, 4096); sense != 0 || !bytes.Equal(got, data) {
		t.Errorf("READ through the second after the move: %05x", sense)
	}
	both[1].Command("volume", "resize", "v", "128M")
	process.Until(t, "the standby path to know the new size", func() bool {
		_, p := a.command(cdb(16, map[int]byte{0: 0x9e, 1: 0x10, 13: 32}), nil, 32)
		return binary.BigEndian.Uint64(p) == 128<<20/512-1
	})
	// Move the volume back through the session that was there before.
	if sense := a.activate(1); sense != 0 {
		t.Fatalf("SET TARGET PORT GROUPS back: %05x", sense)
	}
	if sense, got := a.command(read4K, nil, 4096); sense != 0 || !bytes.Equal(got, data) {
		t.Errorf("READ through the first after the way back: %05x", sense)
	}
	awaitGroups(b, 0, 2)
	if n := metric(t, both[0], "firn_iscsi_handed_over_total"); n != 1 {
		t.Errorf("the first gateway counts %v volumes handed over", n)
	}
}

// TestNBDClientsKeepTheVolume checks that an initiator's command cannot take a volume from NBD
// clients (F6).
func TestNBDClientsKeepTheVolume(t *testing.T) {
	t.Parallel()
	both := twoPortals(t)
	a := mustEnter(t, both[0])
	if err := a.dev.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	d := dialVolume(t, both[0].NBD, "v", 1)
	b := mustEnter(t, both[1])
	if sense := b.activate(2); sense != 0x4670a {
		t.Errorf("SET TARGET PORT GROUPS: %05x", sense)
	}
	if err := d.Flush(t.Context()); err != nil {
		t.Errorf("the NBD client: %v", err)
	}
	d.abort()
	process.Until(t, "the volume to be free of NBD clients", func() bool { return b.activate(2) == 0 })
}

// TestReservationsHoldOnBothPaths checks that a reservation made through one path is reported on
// the other, even if it is changed through a standby path.
func TestReservationsHoldOnBothPaths(t *testing.T) {
	t.Parallel()
	both := twoPortals(t)
	a, b := mustEnter(t, both[0]), mustEnter(t, both[1])
	out := func(p *path, action, kind byte, key, service byte) uint32 {
		list := make([]byte, 24)
		list[7], list[15] = key, service
		r, err := p.c.Do(t.Context(), cdb(10, map[int]byte{0: 0x5f, 1: action, 2: kind, 8: 24}), list, nil)
		if err != nil {
			t.Fatal(err)
		}
		if r.Status == 2 {
			t.Logf("PERSISTENT RESERVE OUT %d: sense % x", action, r.Sense)
		}
		return uint32(r.Status)
	}
	const register, reserve, preempt = 0, 1, 4
	awaitGroups(b, 0, 2)
	if s := out(a, register, 0, 0, 1); s != 0 {
		t.Fatalf("register: status %#x", s)
	}
	if s := out(a, reserve, 5, 1, 0); s != 0 {
		t.Fatalf("reserve: status %#x", s)
	}
	if _, p := b.command(cdb(10, map[int]byte{0: 0x5e, 8: 64}), nil, 64); len(p) != 16 || p[15] != 1 {
		t.Errorf("keys through the other path: % x", p)
	}
	if s := out(b, register, 0, 0, 2); s != 0 {
		t.Fatalf("register through the standby path: status %#x", s)
	}
	if s := out(b, preempt, 5, 2, 1); s != 0 {
		t.Fatalf("preempt through the standby path: status %#x", s)
	}
	// The active gateway applies the change at once: the first path has lost its registration.
	data := make([]byte, 4096)
	r, err := a.c.Do(t.Context(), cdb(16, map[int]byte{0: 0x8a, 13: 8}), data, nil)
	if err == nil && r.Status == 2 { // RESERVATIONS PREEMPTED is reported first
		r, err = a.c.Do(t.Context(), cdb(16, map[int]byte{0: 0x8a, 13: 8}), data, nil)
	}
	if err != nil || r.Status != 0x18 {
		t.Errorf("a write of the preempted path: status %#x, %v", r.Status, err)
	}
}

// multipath is a stamp.Device that behaves like dm-multipath: it repeats failed commands on the
// other path once that path is active.
type multipath struct {
	t    testing.TB
	both [2]*process.Role

	mu    sync.Mutex
	turn  int // number of path changes
	now   *path
	moved int
}

func (m *multipath) current() (*path, int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.now, m.turn
}

// failOver leaves the path that was in use at the given turn.
func (m *multipath) failOver(turn int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.turn != turn {
		return
	}
	m.turn++
	p, err := enterPath(m.t, m.both[m.turn%2])
	if err != nil {
		return
	}
	list := make([]byte, 8)
	list[7] = byte(m.turn%2) + 1
	for range 4 { // past pending unit attentions
		r, err := p.c.Do(m.t.Context(), cdb(12, map[int]byte{0: 0xa4, 1: 0x0a, 9: 8}), list, nil)
		if err != nil {
			return
		}
		if r.Status == 0 {
			m.now, m.moved = p, m.moved+1
			return
		}
	}
}

func (m *multipath) try(ctx context.Context, op func(*iscsitest.Device) error) error {
	for {
		p, turn := m.current()
		err := op(p.dev)
		if err == nil || ctx.Err() != nil {
			return err
		}
		if strings.Contains(err.Error(), "sense 70 00 06") { // a unit attention: repeat the command
			continue
		}
		m.failOver(turn)
	}
}

func (m *multipath) ReadAt(ctx context.Context, p []byte, off int64) error {
	return m.try(ctx, func(d *iscsitest.Device) error { return d.ReadAt(ctx, p, off) })
}

func (m *multipath) WriteAt(ctx context.Context, p []byte, off int64) error {
	return m.try(ctx, func(d *iscsitest.Device) error { return d.WriteAt(ctx, p, off, 0) })
}

func (m *multipath) Trim(ctx context.Context, off, n int64) error {
	return m.try(ctx, func(d *iscsitest.Device) error { return d.Trim(ctx, off, n, 0) })
}

func (m *multipath) Flush(ctx context.Context) error {
	return m.try(ctx, func(d *iscsitest.Device) error { return d.Flush(ctx) })
}

// TestOwnerKilledUnderISCSI kills the owner under load. It also stops an owner and resumes it after
// the other gateway has taken over. All acknowledged data must survive, and what the old owner had
// in flight must never take effect.
func TestOwnerKilledUnderISCSI(t *testing.T) {
	t.Parallel()
	both := twoPortals(t)
	m := &multipath{t: t, both: both, now: mustEnter(t, both[0])}
	const sectors = 8 << 20 / stamp.SectorBytes
	load := stamp.NewLoad(stamp.Options{Seed: 4, Sectors: sectors, Workers: 8, MaxSectors: 64, ReadPercent: 30,
		TrimPercent: 5, ErrorsEnd: true})
	goOn, stop := background(t, load, m)
	goOn(200)
	load.ResetStall()
	both[0].Kill()
	goOn(200)
	process.Measured(t, "iSCSI owner killed under load: longest operation %.2f s (aim: at most 5 s)",
		load.LongestStall().Seconds())
	both[0] = both[0].Again()
	m.mu.Lock()
	m.both[0] = both[0]
	m.mu.Unlock()
	// The path is cut while its owner is alive. The initiator fails over without help.
	load.ResetStall()
	cut, _ := m.current()
	cut.c.Close()
	goOn(200)
	process.Measured(t, "iSCSI initiator cut from a live owner: longest operation %.2f s",
		load.LongestStall().Seconds())
	// The owner hangs until its lease has ended, and then resumes.
	both[0].Signal(syscall.SIGSTOP)
	cut, _ = m.current()
	cut.c.Close()
	goOn(200)
	both[0].Signal(syscall.SIGCONT)
	goOn(200)
	if err := stop(); err != nil {
		t.Errorf("the load: %v", err)
	}
	verify(t, load, m)
	if m.moved != 3 {
		t.Errorf("the path changed %d times, expected 3", m.moved)
	}
}
