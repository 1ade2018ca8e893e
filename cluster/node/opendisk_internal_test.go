package node

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/memstore"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// TestDisksOpenSideBySide: no index opens before all have begun to. One of them fails, and takes only its disk out.
func TestDisksOpenSideBySide(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // which reports a deadlock at once
		const disks = 4
		var begun sync.WaitGroup
		begun.Add(disks)
		var seen sync.Map
		fs := vfs.NewSim(0)
		cfg := Config{ID: 1, Cluster: block.NewUUID(), FS: fs, Loop: loop.NewWorld(1).NewLoop(nil), Parallel: 2,
			NewDiskID: func() block.DiskID { return block.NewUUID() }, Pace: Pace{SegmentBytes: 1 << 20},
			OpenStore: func(dir string, _ *vfs.Reserve) (index.Store, error) {
				if _, again := seen.LoadOrStore(dir, true); !again {
					begun.Done()
				}
				begun.Wait()
				if dir == "/disk1/"+indexDir {
					return nil, block.Errorf(block.Corrupt, "damaged")
				}
				return memstore.New(), nil
			}}
		for i := range disks {
			cfg.Disks = append(cfg.Disks, DiskConfig{Dir: fmt.Sprint("/disk", i), CapacityBytes: 16 << 20})
		}
		n, err := Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer n.abandonDisks()
		for i, want := range cfg.Disks {
			if d := n.disks[i]; d.cfg.Dir != want.Dir || (d.failed != nil) != (i == 1) {
				t.Errorf("disk %d is %s, with the error %v", i, d.cfg.Dir, d.failed)
			}
		}
	})
}
