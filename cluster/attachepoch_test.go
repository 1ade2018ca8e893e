package cluster

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestReplaced: an attachment continues an earlier one only if nothing can have changed the volume
// in between (K3).
func TestReplaced(t *testing.T) {
	const size = 1 << 30
	for _, c := range []struct {
		name      string
		meanwhile func(s *scripted)
		continues bool
	}{
		{"nothing", func(*scripted) {}, true},
		{"the metadata store is behind the groups", func(s *scripted) {
			v := s.volumeNow()
			v.Epoch = 0
			if _, err := s.store.Txn(t.Context(),
				meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0)}}); err != nil {
				t.Fatal(err)
			}
		}, true},
		{"another gateway", func(s *scripted) {
			a, err := s.tryAttach(s.newClient("other", "elsewhere"))
			if err != nil {
				t.Fatal(err)
			}
			s.close(a)
		}, false},
		{"an attempt that reached one group", func(s *scripted) {
			s.groups[2].record.Epoch, s.groups[2].record.Nonce = s.groups[2].record.Epoch+1, 99
		}, false},
		{"a group lost the volume", func(s *scripted) {
			s.groups[2].known, s.groups[2].record = false,
				wire.VolumeRecord{}
		}, false},
		{"one group has other settings", func(s *scripted) { s.groups[2].record.Settings++ }, false},
		{"the groups were set back", func(s *scripted) {
			for _, g := range s.groups {
				g.index -= 3
			}
		}, false},
		{"a resize", func(s *scripted) {
			o := &outcome{}
			s.loop.Post(func() {
				s.client.StartSettings(t.Context(), s.vol.ID, Settings{SizeBytes: 2 * size},
					func(_ meta.VolumeMeta, err error) { o.done(err) })
			})
			s.until("the resize", func() bool { return o.ended })
		}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newScripted(t, size)
			first := s.attach()
			if first.Replaced().Continues(block.AttachEpoch{}) {
				t.Error("a new volume continues something")
			}
			o := s.write(first, 0, 0, 1)
			s.until("the write", func() bool { return o.ended })
			was := first.AttachEpoch()
			s.close(first)
			c.meanwhile(s)
			if got := s.attach().Replaced(); got.Continues(was) != c.continues {
				t.Errorf("%+v replaced %+v", got, was)
			}
		})
	}
}

func (s *scripted) close(a *Attachment) {
	s.t.Helper()
	o := &outcome{}
	s.loop.Post(func() { a.Close(o.done) })
	s.until("the detach", func() bool { return o.ended })
}

// TestReplacedAfterACutShrink: a shrink has zeroed blocks in some groups when its attachment ends,
// and no group has the new size. What was cached before must not be used any more.
func TestReplacedAfterACutShrink(t *testing.T) {
	s := newScripted(t, 1<<30)
	first := s.attach()
	o := s.write(first, 0, 0, 1)
	s.until("the write", func() bool { return o.ended })
	marks := 0
	s.script = func(q requested) bool {
		if q.req.Command.Type != wire.CmdMark {
			return false
		}
		marks++
		return q.req.Group == block.GroupID(testGroups) // it has no majority
	}
	shrink := s.change(Settings{SizeBytes: 1 << 29, Shrink: true})
	s.until("the other groups have zeroed", func() bool { return marks >= testGroups })
	if shrink.ended {
		t.Fatal("the shrink has ended")
	}
	was := first.AttachEpoch()
	s.close(first)
	s.script = nil
	if s.attach().Replaced().Continues(was) {
		t.Error("the next attachment takes the volume for unchanged")
	}
}
