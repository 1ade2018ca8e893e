//go:build e2e || system || long

package released

import (
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestReleasedDevice goes on with the raw device of a server that was killed.
func TestReleasedDevice(t *testing.T) {
	inEachRelease(t, "device.tar.zst", func(t *testing.T) {
		loop := strings.TrimSpace(process.Run(t, "losetup", "--find", "--show", "image"))
		t.Cleanup(func() { process.Run(t, "losetup", "--detach", loop) })
		// A node that is given a link searches no other devices.
		if err := os.Symlink(loop, "disk"); err != nil {
			t.Fatal(err)
		}
		s := process.Up(t, here+"server-1", "--ssd-size", "0")
		intact(t, s, "db", "db@old")
		change(t, s, "db", "write -P 5 12k 2M")
		stop(t, s)
		intact(t, s.Again(), "db", "db@old")
	})
}
