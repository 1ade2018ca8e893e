package rdma

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/payload"
)

func TestConformance(t *testing.T) {
	for _, mode := range []string{"both", "TLS", "a", "b"} {
		t.Run(mode, func(t *testing.T) {
			f := newFabric()
			conformance(t, mode, func(t testing.TB, name string) *Service {
				s := service(t, name, "")
				f.attach(s)
				return s
			})
		})
	}
}

// service returns a service with the real limits, in virtual time. It must not lose a buffer.
func (f *fakeFabric) service(t *testing.T, name string) (s *Service) {
	t.Cleanup(func() {
		if n := s.Stats().ArenaUsedBytes; n != 0 {
			t.Errorf("%s has lost %d bytes of its arena", name, n)
		}
	})
	s = service(t, name, "")
	s.times = defaultTimes
	s.times.now = func() clock.Instant { return clock.Instant(time.Now().UnixNano()) }
	f.attach(s)
	return s
}

func simulate(t *testing.T, test func(t *testing.T, f *fakeFabric, a, b *Service)) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric()
		test(t, f, f.service(t, "a"), f.service(t, "b"))
	})
}

func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func TestLengthChoosesTheWay(t *testing.T) {
	simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
		a.opts.MinBytes = 8192
		p := connect(t, a, b).upgraded()
		eager, rendezvous := f.count(doSendEager), f.count(doSendRendezvous)
		p.carries(8191, 8192, 0, eagerBytes, 1<<20+1, 1<<20)
		if e, r := f.count(doSendEager)-eager, f.count(doSendRendezvous)-rendezvous; e != 1 || r != 2 {
			t.Errorf("%d eager and %d by rendezvous", e, r)
		}
		p.carries(slices.Repeat([]int{8192}, transport.MaxPayloads)...)
		if got := b.Connections(); !slices.Equal(got, []Connection{{"a", "ucx fake/card0:1", "", 1}}) {
			t.Errorf("connections: %+v", got)
		}
	})
}

func TestBuffersOfTheArenaAreNotCopied(t *testing.T) {
	simulate(t, func(t *testing.T, _ *fakeFabric, a, b *Service) {
		p := connect(t, a, b).upgraded()
		if err := p.send(a.arena.New(1 << 20)); err != nil {
			t.Fatal(err)
		}
		m := <-p.got
		defer m.Release()
		if _, ok := b.arena.Offset(m.Payloads[0]); !ok || a.Stats().CopiedBytes+b.Stats().CopiedBytes != 0 {
			t.Errorf("copied: %+v, %+v", a.Stats(), b.Stats())
		}
	})
}

func TestFullArena(t *testing.T) {
	simulate(t, func(t *testing.T, _ *fakeFabric, a, b *Service) {
		for _, s := range []*Service{b, a} {
			synctest.Wait() // for the release of what was sent
			for buf := s.arena.New(1 << 20); buf != nil; buf = s.arena.New(1 << 20) {
				defer buf.Release()
			}
			connect(t, a, b).upgraded().carries(1<<20, 1<<20)
			// A full receiver copies, and a full sender uses TCP.
			if got := b.Stats(); got.ReceivedBytes != 2<<20 || got.CopiedBytes != 2<<20 {
				t.Errorf("%s is full: %+v", s.opts.Name, got)
			}
		}
	})
}

func TestFailedTrialIsRepeated(t *testing.T) {
	for reason, fault := range map[string]fault{"no card": absent, "another release": foreign, "aborted": aborting,
		"does not answer": hanging, "do not arrive": losing, "damaged": damaging} {
		for sick := range 2 {
			simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
				both, begun := []*Service{a, b}, time.Now()
				f.set(both[sick], fault)
				p := connect(t, a, b)
				if p.carries(1 << 20); time.Since(begun) > 0 {
					t.Errorf("%s: a message has waited for the trial", reason)
				}
				pass(time.Hour)
				p.carries(1 << 20)
				for _, s := range both {
					c, n := s.Connections()[0], s.Stats().FailedTrials
					if c.Transport != TCP || !strings.Contains(c.Reason, reason) || n < 12 || n > 20 {
						t.Errorf("%s: %+v after %d trials", reason, c, n)
					}
				}
				f.set(both[sick], healthy)
				pass(a.times.maxPause)
				p.upgraded().carries(1 << 20)
			})
		}
	}
}

func TestFailureUnderLoad(t *testing.T) {
	for _, fault := range []fault{losing, hanging} {
		simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
			p := connect(t, a, b).upgraded()
			f.set(b, fault)
			begun := time.Now()
			for p.send(payload.New(1<<20)) == nil {
			}
			if n := p.awaitLoss(); n > 0 || time.Since(begun) > a.times.stall {
				t.Errorf("%d messages, and the loss after %v", n, time.Since(begun))
			}
			p = connect(t, a, b)
			p.carries(1 << 20)
			if pass(time.Minute); a.Stats().Fallbacks+b.Stats().Fallbacks == 0 || p.a.upgraded() {
				t.Errorf("no fallback: %+v", a.Connections())
			}
			f.set(b, healthy)
			p.upgraded().carries(1 << 20)
		})
	}
}

// The other side may still fetch from the buffer of a broken transfer, so nothing else may be put there.
func TestBrokenTransfersKeepTheirBuffers(t *testing.T) {
	simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
		f.set(b, weak)
		for _, held := range []int{3, 6, 0} { // 9 MiB are too many, so the driver is replaced
			p := connect(t, a, b).upgraded()
			if err := p.send(payload.New(1<<20), payload.New(1<<20), payload.New(1<<20)); err != nil {
				t.Fatal(err)
			}
			if pass(a.times.stall); a.Stats().ArenaUsedBytes != held<<20 || b.Stats().ArenaUsedBytes != held<<20 {
				t.Errorf("want %d MiB held: %+v, %+v", held, a.Stats(), b.Stats())
			}
		}
	})
}

func TestWeakFabricIsTriedLessAndLess(t *testing.T) {
	simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
		f.set(b, weak)
		for _, want := range []time.Duration{0, 2, 4, 8, 16, 2} {
			begun := time.Now()
			p := connect(t, a, b).upgraded()
			if got := time.Since(begun) / time.Second; got != want {
				t.Errorf("upgraded after %d s, want %d", got, want)
			}
			if want == 16 {
				pass(a.times.maxPause)
			}
			_ = p.send(payload.New(1 << 20))
			pass(a.times.stall)
		}
	})
}

func TestBrokenPeerDisturbsNoOther(t *testing.T) {
	simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
		broken := f.service(t, "broken")
		f.set(broken, aborting)
		p := connect(t, a, b).upgraded()
		connect(t, a, broken)
		connect(t, broken, a)
		pass(time.Hour)
		if p.carries(1 << 20); a.Stats().FailedTrials < 20 || a.Stats().SentBytes == 0 {
			t.Errorf("%+v", a.Stats())
		}
	})
}

func TestSlowReaderHoldsTheSenderBack(t *testing.T) {
	for length, most := range map[int]int{100: windowParts + pacedEvery, 1 << 20: windowBytes>>20 + 1} {
		simulate(t, func(t *testing.T, _ *fakeFabric, a, b *Service) {
			p := connect(t, a, b).upgraded()
			for n := 1; p.send(payload.New(length)) == nil; n++ {
				if n > most {
					t.Fatalf("%d parts of %d bytes were sent", n, length)
				}
			}
		})
	}
}

func TestBadNotesEndTheConnection(t *testing.T) {
	for _, n := range []note{{noteParts, appendPartRow(nil, 0, 0, 1)}, {noteParts, []byte{1}}, {noteOK, nil}} {
		simulate(t, func(t *testing.T, f *fakeFabric, a, b *Service) {
			f.set(a, absent)
			p := connect(t, a, b)
			synctest.Wait()
			_ = p.a.stream.Send([]transport.Message{n.message(), {Type: transport.TypeHello}})
			if synctest.Wait(); p.b.ctx.Err() == nil {
				t.Errorf("%v was accepted", n)
			}
		})
	}
}

func TestLockLimit(t *testing.T) {
	if err := checkLockLimit(8<<20, DefaultArenaBytes); err == nil || !strings.Contains(err.Error(), "LimitMEMLOCK") {
		t.Errorf("8 MiB: %v", err)
	}
	if err := checkLockLimit(1<<64-1, DefaultArenaBytes); err != nil {
		t.Error(err)
	}
}

func FuzzParts(f *testing.F) {
	f.Add(appendPartRow(appendPartRow(nil, 0, 1, 4096), 0, 2, 1<<20), appendPartRow(nil, 0, 0, 1))
	f.Fuzz(func(t *testing.T, first, second []byte) {
		parts, _ := missingParts([]transport.Message{note{noteParts, first}.message(),
			{Payloads: make([]*payload.Buf, 1)}, note{noteParts, second}.message(), {}})
		sum := 0
		for _, p := range parts {
			p.message.Payloads = slices.Insert(p.message.Payloads, p.index, nil)
			if sum += p.length; p.length < 1 || sum > maxAwaitedBytes {
				t.Fatalf("a part of %d bytes, and %d in all", p.length, sum)
			}
		}
	})
}

func FuzzRecord(f *testing.F) {
	f.Add(record{onBroken, 1, 2, 3, 4, []byte("why")}.append(nil))
	f.Fuzz(func(t *testing.T, data []byte) {
		if r, err := readRecord(bytes.NewReader(data)); err == nil && !bytes.HasPrefix(data, r.append(nil)) {
			t.Fatalf("%x was read as %+v", data, r)
		}
	})
}
