//go:build e2e || system || long

package e2e

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// checkSnapshots takes, reads and removes snapshots of a volume that has a client at one gateway,
// through the other gateway.
func checkSnapshots(t testing.TB, volume string, at, other *process.Role) {
	t.Helper()
	dev := dialVolume(t, at.NBD, volume, 1)
	defer dev.abort()
	block := func(b byte) []byte { return bytes.Repeat([]byte{b}, 64<<10) }
	write := func(b byte) {
		t.Helper()
		if err := dev.WriteAt(t.Context(), block(b), 1<<20); err != nil {
			t.Fatal(err)
		}
	}
	write(1)
	if out := other.Command("snapshot", "create", volume+"@monday"); out != "created "+volume+"@monday, 64M\n" {
		t.Errorf("create: %q", out)
	}
	write(2)
	at.Command("snapshot", "create", volume+"@tuesday")
	write(3)
	for name, want := range map[string]byte{"@monday": 1, "@tuesday": 2, "": 3} {
		gateways := []*process.Role{at, other}
		if name == "" {
			gateways = gateways[:1]
		}
		for _, g := range gateways {
			old := dialVolume(t, g.NBD, volume+name, 1)
			got := make([]byte, 64<<10)
			if err := old.ReadAt(t.Context(), got, 1<<20); err != nil || !bytes.Equal(got, block(want)) {
				t.Errorf("%s%s at %s holds %d, want %d: %v", volume, name, g.NBD, got[0], want, err)
			}
			if name != "" && old.WriteAt(t.Context(), got, 0) == nil {
				t.Errorf("%s%s was written", volume, name)
			}
			old.abort()
		}
	}

	reader := dialVolume(t, other.NBD, volume+"@monday", 1)
	for _, c := range []struct {
		exit int
		says string
		args []string
	}{
		{4, "there is a snapshot", []string{"create", volume + "@Monday"}},
		{2, "' ' is not allowed", []string{"create", volume + "@a b"}},
		{2, "has no name for the snapshot", []string{"create", volume}},
		{2, "does not name the volume", []string{"create", "@monday"}},
		{3, "there is no volume", []string{"create", "nobody@monday"}},
		{3, "has no snapshot", []string{"rm", volume + "@wednesday"}},
		{5, "@monday has 1 client at gateway gw2: disconnect it, or use --force", []string{"rm", volume + "@*day"}},
	} {
		r := process.Try(t, process.Firn, append(append([]string{"snapshot"}, c.args...), "--api", at.API)...)
		if r.Exit != c.exit || !strings.Contains(r.Stderr, c.says) {
			t.Errorf("%v: exit %d, %s", c.args, r.Exit, r.Stderr)
		}
	}
	reader.abort()
	process.Until(t, "the snapshots are removed", func() bool {
		return process.Try(t, process.Firn, "snapshot", "rm", volume+"@*day", "--api", at.API).Exit == 0
	})
	at.Settled()
	if out := at.Command("snapshot", "ls", volume); strings.Contains(out, "day") {
		t.Errorf("removed snapshots are left:\n%s", out)
	}

	at.Command("volume", "set", volume, "snapshots=hourly:24,monthly:12")
	if out := at.Command("snapshot", "ls", volume); !strings.Contains(out, "@hourly-") ||
		!strings.Contains(out, "@monthly-") {
		t.Errorf("a new schedule took no snapshots:\n%s", out)
	}
	if out := at.Command("volume", "show", volume); !strings.Contains(out, "hourly:24,monthly:12") {
		t.Errorf("show:\n%s", out)
	}
	at.Command("volume", "set", volume, "snapshots=none")
	at.Command("snapshot", "rm", volume+"@*ly-*")
}

// checkSnapshotSets takes snapshots of two volumes at one instant, while a client writes a number to
// the first one and then to the second one, again and again. It uses each at the gateway that at has
// for it. The commands go to the gateways in asked, by turns.
func checkSnapshotSets(t testing.TB, volumes [2]string, at, asked [2]*process.Role) {
	t.Helper()
	var devices []*nbdDevice
	for i, name := range volumes {
		at[i].Command("volume", "create", name, "16M")
		devices = append(devices, dialVolume(t, at[i].NBD, name, 1))
	}
	over, ended := make(chan struct{}), make(chan error)
	go func() {
		block := make([]byte, 4096)
		var err error
		for n := uint64(1); err == nil; n++ {
			select {
			case <-over:
				ended <- nil
				return
			default:
			}
			binary.LittleEndian.PutUint64(block, n)
			for _, d := range devices {
				err = cmp.Or(err, d.WriteAt(t.Context(), block, 0))
			}
		}
		ended <- err
	}()
	const sets = 8
	for i := range sets {
		process.Until(t, "a set whose writes wait for less than a second", func() bool {
			r := process.Try(t, process.Firn, "snapshot", "create", fmt.Sprint(volumes[0], "@", i),
				fmt.Sprint(volumes[1], "@", i), "--api", asked[i%2].API)
			if r.Exit != 0 && !strings.Contains(r.Stderr, "could not wait longer") {
				t.Fatalf("set %d: exit %d, %s", i, r.Exit, r.Stderr)
			}
			return r.Exit == 0
		})
	}
	r := process.Try(t, process.Firn, "snapshot", "create", volumes[0]+"@new", volumes[1]+"@0", "--api", asked[0].API)
	asked[0].Settled()
	if r.Exit != 4 || strings.Contains(asked[0].Command("snapshot", "ls"), "@new") {
		t.Errorf("a set with a name that is taken: exit %d, %s", r.Exit, r.Stderr)
	}
	close(over)
	if err := <-ended; err != nil {
		t.Fatal(err)
	}
	last := uint64(0)
	for i := range sets {
		var n [2]uint64
		for j, volume := range volumes {
			d := dialVolume(t, asked[1].NBD, fmt.Sprint(volume, "@", i), 1)
			block := make([]byte, 4096)
			if err := d.ReadAt(t.Context(), block, 0); err != nil {
				t.Fatal(err)
			}
			n[j] = binary.LittleEndian.Uint64(block)
			d.abort()
		}
		if n[0] != n[1] && n[0] != n[1]+1 || n[0] < last {
			t.Errorf("set %d holds the numbers %d, after %d", i, n, last)
		}
		last = n[0]
	}
	if last == 0 {
		t.Error("nothing was written meanwhile")
	}
	for _, d := range devices {
		d.abort()
	}
}
