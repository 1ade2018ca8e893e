package coordinator_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
)

// TestADamagedVolumeKeepsItsGroups: a coordinator that cannot read a volume does not take its groups for unused (D1).
func TestADamagedVolumeKeepsItsGroups(t *testing.T) {
	c := newCluster(t, 24, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	had := c.keys()
	c.mem.Damage(meta.VolumeKey(id), func(kv *meta.KV) { clear(kv.Value[20:40]) })
	c.leader().restart()
	c.world.RunFor(3 * time.Minute)
	if now := c.keys(); now != had {
		t.Fatalf("%d of its %d groups were removed", had-now, had)
	}
}
