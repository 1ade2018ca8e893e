package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	// versionedBytes is the size of the volumes that are completely rewritten after each snapshot.
	versionedBytes = 8 << 20
	// sealBytes is how much is written after the versioned volumes, to push all their data into sealed
	// segments. Reads from an open segment bypass the page cache and cost twice as much.
	sealBytes = 256 << 20
	// removedBytes is the amount of data in the snapshot whose removal is timed.
	removedBytes = 10 << 30
	// snapshotRounds is how often each job runs, alternating with the jobs that it is compared with.
	// Together the rounds take half of options.each.
	snapshotRounds = 2
	// snapshotPause is the time between two snapshots under load.
	snapshotPause = 200 * time.Millisecond
)

var snapshotCounts = []int{0, 10, 100}

// snapshotBench measures the cost of snapshots with `firn up`, one replica and no cache.
type snapshotBench struct {
	firn  string
	round time.Duration
	lines []string
}

func (b *snapshotBench) p(format string, args ...any) {
	b.lines = append(b.lines, fmt.Sprintf(format, args...))
}

func (b *snapshotBench) start(ctx context.Context, dir string) (*running, error) {
	r, err := startFirn(ctx, b.firn, dir, "--nodes", "1", "--memory", "0")
	if err != nil {
		return nil, err
	}
	if err := r.waitReady(ctx); err != nil {
		r.stop()
		return nil, err
	}
	return r, nil
}

// export returns the URI of a volume.
func (r *running) export(volume string) string { return strings.TrimSuffix(r.uri, "bench") + volume }

// measureSnapshots measures the cost of snapshots and returns lines of Markdown.
func measureSnapshots(ctx context.Context, firn, dir string, o options) ([]string, error) {
	b := &snapshotBench{firn: firn, round: max(time.Second, (o.each / 2 / snapshotRounds).Truncate(time.Second))}
	large, err := b.start(ctx, filepath.Join(dir, "large"))
	if err != nil {
		return nil, err
	}
	defer large.stop()
	if err := fillAndTrim(ctx, large); err != nil { // large reaps the trim while the other server fills
		return nil, errors.Join(err, large.died())
	}
	dir = filepath.Join(dir, "many")
	index, err := b.fillVersions(ctx, dir)
	if err != nil {
		return nil, err
	}
	if err := awaitUsage(ctx, large, func(_, snapshots int64) bool { return snapshots == removedBytes }); err != nil {
		return nil, err
	}
	r, err := b.start(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer r.stop()
	b.lines = []string{"", "### Snapshots", ""}
	if err := b.many(ctx, r, index); err != nil {
		return nil, errors.Join(err, r.died())
	}
	if err := b.underLoad(ctx, r); err != nil {
		return nil, errors.Join(err, r.died())
	}
	if err := b.removal(ctx, large); err != nil {
		return nil, errors.Join(err, large.died())
	}
	return b.lines, nil
}

func versioned(snapshots int) string { return "with" + strconv.Itoa(snapshots) }

// fillVersions creates a volume for each of snapshotCounts, and returns the size of the index. It stops
// the server, so that everything is checkpointed and later reads must use the on-disk index.
func (b *snapshotBench) fillVersions(ctx context.Context, dir string) (index int64, err error) {
	r, err := b.start(ctx, dir)
	if err != nil {
		return 0, err
	}
	fill := job{rw: "write", blockBytes: 4096, depth: 32, sizeBytes: versionedBytes}
	for _, n := range snapshotCounts {
		name := versioned(n)
		if err == nil {
			_, err = r.command(ctx, "volume", "create", name, strconv.Itoa(versionedBytes))
		}
		for i := 0; i <= n && err == nil; i++ {
			_, err = runFio(ctx, r.export(name), fill, 0)
			if err == nil && i < n {
				_, err = r.command(ctx, "snapshot", "create", fmt.Sprintf("%s@%d", name, i))
			}
		}
	}
	if err == nil {
		_, err = runFio(ctx, r.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: sealBytes}, 0)
	}
	err = errors.Join(err, r.died())
	r.stop()
	if err != nil {
		return 0, err
	}
	return indexBytes(dir)
}

// many compares the performance of the volumes that fillVersions created.
func (b *snapshotBench) many(ctx context.Context, r *running, index int64) error {
	b.p("`firn up` with one replica and no cache. Volumes of %d MiB were written whole, 4 KiB at a time, after each snapshot. "+
		"Then each job ran %d times for %v on each volume, by turns (aim: at least 0.9 of none).",
		versionedBytes>>20, snapshotRounds, b.round)
	b.p("")
	b.p("| job | no snapshots | 10, of that | 100, of that | server CPU for each: none, 10, 100 |")
	b.p("|---|---:|---:|---:|---:|")
	for _, j := range []job{{name: "4 KiB random read, 32", rw: "randread"},
		{name: "4 KiB random write, 32", rw: "randwrite"}} {
		j.blockBytes, j.depth, j.sizeBytes = 4096, 32, versionedBytes
		iops := make([]float64, len(snapshotCounts))
		cpu := make([]time.Duration, len(snapshotCounts))
		for range snapshotRounds {
			for i, n := range snapshotCounts {
				before, err1 := r.usage(ctx)
				res, err := runFio(ctx, r.export(versioned(n)), j, b.round)
				after, err2 := r.usage(ctx)
				if err := errors.Join(err, err1, err2); err != nil {
					return err
				}
				cpu[i] += (after.cpu - before.cpu) / time.Duration(max(res.ops, 1)) / snapshotRounds
				iops[i] += res.iops / snapshotRounds
			}
		}
		b.p("| %s | %.0f op/s | **%.2f** | **%.2f** | %s, %s, %s |", j.name, iops[0], iops[1]/iops[0], iops[2]/iops[0],
			micros(cpu[0]), micros(cpu[1]), micros(cpu[2]))
	}
	versions := int64(0)
	for _, n := range snapshotCounts {
		versions += int64(n + 1)
	}
	b.p("")
	b.p("The index took at most **%d KiB** for each snapshot, which is %.1f bytes for each block that was written after it. "+
		"That includes the records of another volume of %d MiB.",
		index/versions>>10, float64(index)/float64(versions*versionedBytes/4096), sealBytes>>20)
	return nil
}

// underLoad compares rounds of writes with and without snapshots being taken.
func (b *snapshotBench) underLoad(ctx context.Context, r *running) error {
	j := job{rw: "randwrite", blockBytes: 4096, depth: 32}
	var p999 [2]time.Duration // without, with
	var took []time.Duration
	for round := range 2 * snapshotRounds {
		load, ended := context.WithCancel(ctx)
		var res fioResult
		failed := make(chan error, 1)
		go func() {
			defer ended()
			var err error
			res, err = runFio(ctx, r.uri, j, b.round)
			failed <- err
		}()
		var err error
		for round%2 == 1 && err == nil && len(took) < 100 && pass(load, snapshotPause) == nil {
			begin := time.Now()
			_, err = r.command(ctx, "snapshot", "create", fmt.Sprintf("bench@%d", len(took)))
			took = append(took, time.Since(begin))
		}
		if err := errors.Join(err, <-failed); err != nil {
			return err
		}
		p999[round%2] += res.p999 / snapshotRounds
	}
	if len(took) == 0 {
		return errors.New("the load ended before the first snapshot")
	}
	slices.Sort(took)
	b.p("")
	b.p("Under 4 KiB random writes, 32 at a time, `firn snapshot create` took **%v** in the median and %v at most, "+
		"the start of the program included (%d snapshots; aim: at most 50 ms). "+
		"p99.9 of the writes was %s in rounds with snapshots, **%.2f** times that in rounds without (aim: at most 2).",
		took[len(took)/2].Round(time.Millisecond), took[len(took)-1].Round(time.Millisecond), len(took),
		micros(p999[1]), float64(p999[1])/float64(p999[0]))
	return nil
}

// fillAndTrim creates a snapshot that holds removedBytes of data not shared with its volume.
func fillAndTrim(ctx context.Context, r *running) error {
	if _, err := r.command(ctx, "volume", "create", "large", strconv.Itoa(removedBytes)); err != nil {
		return err
	}
	j := job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: removedBytes}
	if _, err := runFio(ctx, r.export("large"), j, 0); err != nil {
		return err
	}
	if _, err := r.command(ctx, "snapshot", "create", "large@full"); err != nil {
		return err
	}
	j.rw, j.blockBytes = "trim", 32<<20
	_, err := runFio(ctx, r.export("large"), j, 0)
	return err
}

// removal times the removal of the snapshot that fillAndTrim created.
func (b *snapshotBench) removal(ctx context.Context, r *running) error {
	begin := time.Now()
	if _, err := r.command(ctx, "snapshot", "rm", "large@full"); err != nil {
		return err
	}
	if err := awaitUsage(ctx, r, func(used, _ int64) bool { return used == 0 }); err != nil {
		return err
	}
	b.p("")
	b.p("A snapshot that alone held %d GiB, written 1 MiB at a time, had given it back **%.0f s** after `firn snapshot rm`.",
		removedBytes>>30, time.Since(begin).Seconds())
	return nil
}

// awaitUsage polls the space usage of the volume that fillAndTrim created, until wanted returns true. wanted
// gets the total bytes used, and the bytes that only the snapshot uses.
func awaitUsage(ctx context.Context, r *running, wanted func(used, snapshots int64) bool) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTime)
	defer cancel()
	for {
		out, err := r.command(ctx, "volume", "ls", "--json")
		if err != nil {
			return err
		}
		var volumes []struct {
			Name      string `json:"name"`
			Used      *int64 `json:"used_bytes"`
			Snapshots int64  `json:"snapshot_bytes"`
		}
		if err := json.Unmarshal(out, &volumes); err != nil {
			return err
		}
		for _, v := range volumes {
			if v.Name == "large" && v.Used != nil && wanted(*v.Used, v.Snapshots) {
				return nil
			}
		}
		if err := pass(ctx, 500*time.Millisecond); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
	}
}
