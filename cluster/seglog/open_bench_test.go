package seglog

import (
	"syscall"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// BenchmarkOpenFullLog measures what each segment adds to a start. Only their heads are read, so they can be small.
func BenchmarkOpenFullLog(b *testing.B) {
	const segments = 2000
	fs, dir := vfs.NewPool(vfs.NewOS(), segments/20), b.TempDir()
	sb := Superblock{Disk: block.DiskID{1}, SegmentBytes: minSegmentBytes}
	if err := Format(fs, dir, sb); err != nil {
		b.Fatal(err)
	}
	s := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer s.Stop()
	do := func(f func(done func(error))) {
		ended := make(chan error, 1)
		s.Call(func() { f(func(err error) { ended <- err }) })
		if err := <-ended; err != nil {
			b.Fatal(err)
		}
	}
	live, full := mapped{}, minSegmentBytes/block.Size
	for id := range SegmentID(2 * segments) {
		live[id] = &full
	}
	open := func() *Log {
		l, err := Open(fs, dir, sb, Options{CapacityBytes: 4 * segments * minSegmentBytes, Parallel: 8})
		if err != nil {
			b.Fatal(err)
		}
		s.Call(func() { l.Start(s, live) })
		return l
	}
	l, key, p := open(), ReplicaKey{1, 1}, payload.New(minSegmentBytes/2)
	do(func(done func(error)) { l.Create(key, EntryID{1, 1}, HardState{}, done) })
	for i := range uint64(segments) {
		do(func(done func(error)) {
			l.Replica(key).Append(Write{Entries: []Entry{{Term: 1, Index: i + 2, Payload: p}},
				Truncate: &EntryID{i + 1, 1}}, done)
		})
	}
	do(l.Close)
	if len(l.segs) < segments {
		b.Fatalf("the log has only %d segments", len(l.segs))
	}
	cpu := func() float64 {
		var u syscall.Rusage
		if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
			b.Fatal(err)
		}
		return float64(u.Utime.Nano()+u.Stime.Nano()) / 1e3
	}
	before := cpu()
	for b.Loop() {
		do(open().Close)
	}
	b.ReportMetric((cpu()-before)/float64(b.N*segments), "cpu-us/segment")
	b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(b.N*segments), "us/segment")
}
