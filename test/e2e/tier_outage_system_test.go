//go:build system || long

package e2e

import (
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

// TestTierOutageOverISCSI checks that a cold read over iSCSI is answered with BUSY before the
// initiator gives it up, and that it succeeds when the object store is back.
func TestTierOutageOverISCSI(t *testing.T) {
	s3 := process.S3(t, t.TempDir())
	proxy := startProxy(t, s3.Addr)
	s := process.Up(t, t.TempDir(), "--tier", s3.URL("cold", proxy.Addr()), "--tier-after", "never", "--memory", "0",
		"--volume", "v=64M", "--iscsi", process.Addr(t))
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 4M", s.URI("v"))
	s.Command("tier", "now", "v")
	c, err := iscsitest.Dial(t.Context(), s.ISCSI, iqn+"initiator", iqn+"v")
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	got := make([]byte, 8*512)
	read := func() iscsitest.Result {
		t.Helper()
		for {
			r, err := c.Do(t.Context(), []byte{0x28, 0, 0, 0, 0, 0, 0, 0, 8, 0}, nil, got)
			if err != nil {
				t.Fatal(err)
			}
			if r.Status != 2 { // a unit attention comes first
				return r
			}
		}
	}
	proxy.Set(faultproxy.Blackhole, 0)
	if r := read(); r.Status != 8 {
		t.Errorf("while the store is away: status %d, want 8, BUSY", r.Status)
	}
	proxy.Set(faultproxy.Pass, 0)
	if r := read(); r.Status != 0 || got[0] != 7 || got[len(got)-1] != 7 {
		t.Errorf("when it is back: status %d, %d", r.Status, got[0])
	}
}
