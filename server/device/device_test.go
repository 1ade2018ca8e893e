package device

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func simulated(t *testing.T) (vfs.Device, *rawfs.FS) {
	dev, err := vfs.NewSim(0).Device("device", 48<<20)
	must(t, err)
	fs, err := rawfs.Open(dev, "d", block.NewUUID())
	must(t, err)
	return dev, fs
}

func TestCopyOfARunningDiskGetsOld(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dev, fs := simulated(t)
		n := notes(t.TempDir())
		defer keep(n, "d", dev, fs, slog.New(slog.DiscardHandler)).stop()
		later := func() sighting {
			time.Sleep(noteInterval)
			synctest.Wait()
			c, err := rawfs.Probe(dev)
			must(t, err)
			return sighting{content: c}
		}
		if later().content.Formatted {
			t.Fatal("a device was written before the node had accepted it")
		}
		must(t, fs.SyncDir("d"))
		clone, disk := later(), later()
		was, err := n.read("d")
		if must(t, err); clone.is(was) || !disk.is(was) {
			t.Errorf("note %+v, copy %+v, disk %+v", was, clone, disk)
		}
	})
}

func TestOnlyDrawnNamesAreSearched(t *testing.T) {
	for name, want := range map[string]bool{"/dev/nvme0n1p2": true, "/dev/sdab1": true, "/dev/md127": true,
		"/dev/disk/by-id/nvme-1": false, "/dev/mapper/a": false, "/dev/md/a": false, "/dev/nbd0": false} {
		if drawnName.MatchString(name) != want {
			t.Errorf("%s: want %v", name, want)
		}
	}
}

func TestReportShowsFailure(t *testing.T) {
	dev, fs := simulated(t)
	sb := seglog.Superblock{Cluster: block.NewUUID(), Disk: block.NewUUID(), Node: 1, SegmentBytes: 8 << 20}
	must(t, seglog.Format(fs, "d", sb))
	for _, want := range []string{"no mark of failure", "marked as failed: worn"} {
		if r, err := describe(dev, "d"); err != nil || !strings.Contains(r.Holds, want) {
			t.Errorf("%q, %v; want %q", r.Holds, err, want)
		}
		must(t, seglog.MarkFailed(fs, "d", sb, "worn"))
	}
}
