package control

import (
	"testing"

	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// O5: however fast the store is, a step copies only what it has found room for.
func TestLiveRestoreStepKeepsToItsRoom(t *testing.T) {
	inLab(t, func(l *lab) {
		b, g := withBackup(l, liveBytes)
		b.paused(g)
		v, err := g.catalog.find(g.life, "v")
		l.ok(v, err)
		b.use(g, "v", func(h *gateway.Handle) error {
			got, err := g.fill(g.life, v, h.Volume, 0, 1)
			if got.CopiedBytes == 0 || got.CopiedBytes > block.ChunkBytes || got.Next >= liveBytes {
				l.Errorf("a step with room for one byte: %+v", got)
			}
			return err
		})
		b.finish(g)
		g.wantData("v", 1)
	})
}
