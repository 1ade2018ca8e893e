package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// markedVolume has its own number at the start of each chunk.
type markedVolume struct {
	c *Cluster
	meta.VolumeMeta
}

const markedChunks = 4

func (c *Cluster) createMarked(name string, replicas int) (m markedVolume, err error) {
	s, id := c.Meta.Client(), block.VolumeID(c.uuid())
	if _, err := meta.CreateVolume(c.ctx, s,
		meta.NewVolume{ID: id, Name: name, SizeBytes: markedChunks * block.ChunkBytes, Replicas: replicas}); err != nil {
		return m, err
	}
	m.c = c
	c.runUntil(readyLimit, func() bool {
		m.VolumeMeta, err = meta.GetVolume(c.ctx, s, id)
		return m.State == meta.Ready
	})
	return m, cmp.Or(err, m.visit(func(v *gateway.Volume, mark []byte, off int64, done func(error)) {
		v.WriteAsync(c.ctx, mark, off, done)
	}))
}

var errNotAttached = errors.New("not attached")

// visit attaches the volume, calls do for each chunk, and detaches it.
func (m markedVolume) visit(do func(v *gateway.Volume, mark []byte, off int64, done func(error))) error {
	p, over := m.c.seats[0].process, false
	var failed error
	p.loop.Post(func() {
		p.client.For(m.ID).StartAttach(m.c.ctx, m.ID, func(a *cluster.Attachment, err error) {
			if err != nil {
				failed, over = errors.Join(errNotAttached, err), true
				return
			}
			v, left := gateway.NewVolume(p.loop, a, nil, nil), markedChunks
			for i := range block.Chunk(markedChunks) {
				do(v, bytes.Repeat([]byte{byte(i + 1)}, block.Size), block.Offset(i, 0), func(err error) {
					failed = cmp.Or(failed, err)
					if left--; left == 0 {
						v.Detach(func(error) { over = true })
					}
				})
			}
		})
	})
	if !m.c.runUntil(recoveryLimit, func() bool { return over }) {
		return errors.New("progress: the marked volume does not answer")
	}
	return failed
}

func (m markedVolume) check() error {
	return m.visit(func(v *gateway.Volume, mark []byte, off int64, done func(error)) {
		v.ReadAsync(m.c.ctx, off, len(mark), func(p []byte, err error) {
			if err == nil && !bytes.Equal(p, mark) {
				err = fmt.Errorf("wrong bytes at %d", off)
			}
			done(err)
		})
	})
}

// TestGroupsRefuseAnotherLayout damages a record without a checksum, as an older build writes it. A client comes at
// once, and gets its data or an error. Then the groups correct the record (D3).
func TestGroupsRefuseAnotherLayout(t *testing.T) {
	script(t, small(131), func(c *Cluster, l *load) error {
		m, err := c.createMarked("marked", 3)
		if err := cmp.Or(err, c.quiesce(l)); err != nil {
			return err
		}
		foreign, err := c.createMarked("foreign", 1) // in other groups
		if err != nil {
			return err
		}
		for _, change := range []func(*meta.VolumeMeta){
			func(v *meta.VolumeMeta) { v.Spans[0][0] = v.Spans[0][1] },
			func(v *meta.VolumeMeta) { v.Spans[0][0] = foreign.Spans[0][0] },
			func(v *meta.VolumeMeta) { slices.Reverse(v.Spans[0]) },
			func(v *meta.VolumeMeta) { v.SizeBytes /= 2 },
		} {
			c.Meta.Damage(meta.VolumeKey(m.ID), func(kv *meta.KV) {
				v, _ := meta.DecodeVolume(*kv)
				change(&v)
				kv.Value = meta.EncodeVolume(v)
			})
			if err := m.check(); err != nil && !errors.Is(err, errNotAttached) {
				return err
			}
			c.runFor(5 * time.Second)
			if err := m.check(); err != nil {
				return fmt.Errorf("after the correction: %w", err)
			}
		}
		return nil
	})
}

// TestDamagedRecordsComeBack: a damaged record stays until it is dropped, and the groups then write it anew (D1).
func TestDamagedRecordsComeBack(t *testing.T) {
	script(t, small(132), func(c *Cluster, l *load) error {
		s, z := c.Meta.Client(), &snapper{c: c, w: l.w}
		c.runFor(time.Second)
		z.step()
		if !c.runUntil(recoveryLimit, func() bool { return z.taken == 1 }) {
			return errors.New("no snapshot was taken")
		}
		m, err := c.createMarked("marked", 3)
		if err := cmp.Or(err, c.quiesce(l)); err != nil {
			return err
		}
		for _, key := range []string{meta.VolumeKey(m.ID), meta.VolumeKey(c.volume.ID), meta.SnapshotsKey(c.volume.ID),
			meta.GroupKey(m.Spans[0][0]), meta.NodeKey(1), meta.GroupCounterKey} {
			c.Meta.Damage(key, func(kv *meta.KV) { copy(kv.Value[len(kv.Value)/3:], "xyz") })
			c.runFor(2 * time.Second)
			if dropped, err := meta.DropRecord(c.ctx, s, key); !dropped {
				return fmt.Errorf("%s does not count as damaged: %v", key, err)
			}
			c.runFor(3 * time.Second)
			kv, _ := s.Get(c.ctx, key)
			shots, _ := meta.GetSnapshots(c.ctx, s, c.volume.ID)
			if found, _ := meta.Scrub(c.ctx, s, false); !kv.Exists() || !found.Proved() || len(shots.Readable()) != 1 {
				return fmt.Errorf("%s has not come back: %+v, %+v", key, found, shots)
			}
		}
		return cmp.Or(m.check(), c.verify(l.w))
	})
}
