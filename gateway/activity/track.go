package activity

import (
	"time"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/gateway"
)

// countsSince returns what a volume did between two readings of its statistics. If the volume was
// attached again in between, the second reading has only the requests since then, and all of them
// count.
func countsSince(before, now gateway.Stats) *api.Activity {
	if now.Reads < before.Reads || now.Writes < before.Writes || now.ReadBytes < before.ReadBytes ||
		now.WrittenBytes < before.WrittenBytes || now.Limited < before.Limited || now.Crowded < before.Crowded {
		before = gateway.Stats{} // it was detached and attached again
	}
	c := &api.Activity{Reads: now.Reads - before.Reads, ReadBytes: now.ReadBytes - before.ReadBytes,
		Writes: now.Writes - before.Writes, WrittenBytes: now.WrittenBytes - before.WrittenBytes}
	c.HeldByLimitNanoseconds = uint64(now.Limited - before.Limited)
	c.HeldByDisksNanoseconds = uint64(now.Crowded - before.Crowded)
	// A read may have several pieces, and the cache also reads for writes that are not aligned.
	c.MemoryReads = min(now.Lent+now.Copied-before.Lent-before.Copied, c.Reads)
	c.SsdReads = min(now.SSD-before.SSD, c.Reads-c.MemoryReads)
	return c
}

// add adds the counts of d to c.
func add(c, d *api.Activity) {
	c.Reads += d.Reads
	c.ReadBytes += d.ReadBytes
	c.Writes += d.Writes
	c.WrittenBytes += d.WrittenBytes
	c.MemoryReads += d.MemoryReads
	c.SsdReads += d.SsdReads
	c.HeldByLimitNanoseconds += d.HeldByLimitNanoseconds
	c.HeldByDisksNanoseconds += d.HeldByDisksNanoseconds
}

// latencyCounts counts the requests answered so far, by latency.
type latencyCounts struct{ reads, writes bucketCounts }

func requests(times map[string]*Times) (a latencyCounts) {
	a.add(times)
	return a
}

func (a *latencyCounts) add(times map[string]*Times) {
	for _, t := range times {
		a.reads.add(&t.Read)
		a.writes.add(&t.Write)
	}
}

// samplePeriod is the time that a beat or a sample covers.
type samplePeriod struct{ begin, end time.Time }

// complete fills in c's end time, length and latencies. The latencies are those of the requests answered
// between the two readings, before and now.
func (p samplePeriod) complete(c *api.Activity, before, now *latencyCounts) *api.Activity {
	c.EndMilliseconds, c.LengthMilliseconds = p.end.UnixMilli(), p.end.Sub(p.begin).Milliseconds()
	reads, writes := now.reads.since(&before.reads), now.writes.since(&before.writes)
	c.ReadP50Nanoseconds, c.ReadP99Nanoseconds = int64(reads.quantile(.5)), int64(reads.quantile(.99))
	c.WriteP50Nanoseconds, c.WriteP99Nanoseconds = int64(writes.quantile(.5)), int64(writes.quantile(.99))
	return c
}

// activityTrack is the activity of one volume, or of all volumes together.
type activityTrack struct {
	atBeat, atSample latencyCounts // at the end of the last beat and of the last sample
	counts           api.Activity  // since the last sample
	samples          [Samples]*api.Activity
}

// beat adds the requests since the last beat to the track, and returns them with their latencies.
func (t *activityTrack) beat(p samplePeriod, done *api.Activity, now latencyCounts) *api.Activity {
	add(&t.counts, done)
	p.complete(done, &t.atBeat, &now)
	t.atBeat = now
	return done
}

func (t *activityTrack) endSample(p samplePeriod, at int) {
	t.samples[at] = p.complete(proto.CloneOf(&t.counts), &t.atSample, &t.atBeat)
	t.counts.Reset()
	t.atSample = t.atBeat
}
