package node

import (
	"fmt"
	"path"
	"strings"
	"time"

	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// versionAges estimates how long ago a version was written. It periodically records the time and the
// version that each replica of a disk has applied. A chunk's age can then be looked up from its
// version, so writes need no timestamps.
//
// Older samples are thinned out, but an age stays accurate to within one eighth of its value.
//
// The samples are kept in a file beside the disk's log, since a node may restart more often than
// data become cold. If the file is lost or out of date, the only effect is that data become cold later.
type versionAges struct {
	samples []ageSample // oldest first
	saved   int64       // time of the last write of the file, as in ageSample.at
	writing bool
	// began is when this process took its first sample, and ran the value of ageSample.ran at that moment.
	began clock.Instant
	ran   int64
}

// ageSample records the version that each replica of a disk had applied at one moment. The field at is
// that moment, in milliseconds as Config.Date returns them.
type ageSample struct {
	at int64
	// ran is for how many milliseconds nodes had run with this disk by then. No calendar can change it, so it
	// is the time by which objects are deleted (O4).
	ran     int64
	applied map[seglog.ReplicaKey]block.Version
}

const (
	agesName     = "ages"
	maxAgesBytes = 16 << 20
	// agesSaved is the maximum interval between writes of the file. If Config.ColdAfter is short, the
	// file is written cold.AgesKept times per ColdAfter.
	agesSaved = time.Hour
)

// older returns the newest version of a replica that is known to be at least as old as d, or 0.
func (a *versionAges) older(key seglog.ReplicaKey, now int64, d time.Duration) (v block.Version) {
	for i := range a.samples {
		if s := &a.samples[i]; now-s.at >= d.Milliseconds() {
			v = max(v, s.applied[key])
		}
	}
	return v
}

// running returns the value of ageSample.ran at an instant.
func (a *versionAges) running(now clock.Instant) int64 {
	if a.began == 0 {
		a.began = now
	}
	return a.ran + now.Sub(a.began).Milliseconds()
}

// outlasted is like older, but counts only the time for which the node has run.
func (a *versionAges) outlasted(key seglog.ReplicaKey, now clock.Instant, d time.Duration) (v block.Version) {
	ran := a.running(now)
	for i := range a.samples {
		if s := &a.samples[i]; ran-s.ran >= d.Milliseconds() {
			v = max(v, s.applied[key])
		}
	}
	return v
}

// sample records the version that each replica of the disk has applied by now, unless the last sample is too
// recent. From time to time it also saves the samples to their file.
func (d *disk) sample() {
	n, a := d.node, &d.ages
	now, after := n.cfg.Date(), n.cfg.ColdAfter
	finest := (min(after, n.cfg.Pace.ColdYoungest/cold.CrowdedYoungest) / cold.AgesKept).Milliseconds()
	if last := len(a.samples) - 1; last >= 0 && now-a.samples[last].at < finest && now >= a.samples[last].at {
		return
	}
	s := ageSample{at: now, ran: a.running(n.loop.Now()), applied: make(map[seglog.ReplicaKey]block.Version)}
	for _, rep := range d.held() {
		s.applied[rep.key] = rep.state.AppliedVersion()
	}
	a.samples = append(a.samples, s)
	a.thin(now, finest)
	if now-a.saved < min(after/cold.AgesKept, agesSaved).Milliseconds() && now >= a.saved {
		return
	}
	if a.writing {
		return // the next sample's write includes this one
	}
	a.writing, a.saved = true, now
	p, fs, name := a.encode(), n.cfg.FS, path.Join(d.cfg.Dir, agesName)
	var err error
	d.work(loop.DiskWrite, func() { err = vfs.WriteFileAtomic(fs, name, p) }, func() {
		a.writing = false
		if err != nil && d.failed == nil {
			d.logger().Warn("cannot save the age of the disk's data; after a restart, they may become cold late",
				"err", err)
		}
	})
}

// thin removes samples that are not needed for accuracy. A sample is removed if the time between its two neighbours
// is at most an eighth of the newer neighbour's age, or at most the argument finest. Times are in milliseconds.
func (a *versionAges) thin(now, finest int64) {
	kept := a.samples[:0]
	for i, s := range a.samples {
		if i > 0 && i+1 < len(a.samples) {
			if next := a.samples[i+1].at; next-kept[len(kept)-1].at <= max(finest, (now-next)/cold.AgesKept) {
				continue
			}
		}
		kept = append(kept, s)
	}
	clear(a.samples[len(kept):])
	a.samples = kept
}

func (a *versionAges) encode() (p []byte) {
	for _, s := range a.samples {
		p = fmt.Appendf(p, "at %d\nran %d\n", s.at, s.ran)
		for _, key := range sortedFunc(s.applied, seglog.ReplicaKey.Compare) {
			p = fmt.Appendf(p, "%d %d %d\n", key.Group, key.Replica, s.applied[key])
		}
	}
	return append(p, sumLine(p)...)
}

// load reads the file. If it is missing or damaged, no ages are known. It blocks.
func (a *versionAges) load(fs vfs.FS, dir string) error {
	p, err := vfs.ReadFile(fs, path.Join(dir, agesName), maxAgesBytes)
	if err != nil {
		if block.KindOf(err) == block.NotFound {
			return nil
		}
		return err
	}
	text, err := checkSum(agesName, p)
	if err != nil {
		return err
	}
	for line := range strings.Lines(text) {
		var at int64
		var key seglog.ReplicaKey
		var v block.Version
		if n, _ := fmt.Sscanf(line, "at %d\n", &at); n == 1 {
			a.samples = append(a.samples, ageSample{at: at, applied: make(map[seglog.ReplicaKey]block.Version)})
		} else if n, _ := fmt.Sscanf(line, "ran %d\n", &at); n == 1 && len(a.samples) > 0 {
			a.samples[len(a.samples)-1].ran, a.ran = at, max(a.ran, at)
		} else if n, _ := fmt.Sscanf(line, "%d %d %d\n", &key.Group, &key.Replica, &v); n == 3 && len(a.samples) > 0 {
			a.samples[len(a.samples)-1].applied[key] = v
		}
	}
	if len(a.samples) > 0 {
		a.saved = a.samples[len(a.samples)-1].at
	}
	return nil
}
