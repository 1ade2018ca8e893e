package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"runtime/pprof"
	"strconv"
	"strings"
	"syscall"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/pebblefs"
)

const (
	indexReplicas = 20
	// indexCacheBytes is the default for each of eight disks in a machine with 64 GiB.
	indexCacheBytes = 512 << 20
	// indexFillMiB is how much each replica gets between two checkpoints of the fill, which is not measured.
	indexFillMiB = 4 << 10
	mibBlocks    = 1 << 20 / block.Size
)

// measureIndex measures the index of one disk by itself. No payload is stored, so terabytes fit on any machine.
func measureIndex(ctx context.Context, _, dir string, o options) ([]string, error) {
	if o.indexCheckpoints < 1 {
		return nil, errors.New("-index-checkpoints must be at least 1")
	}
	lines := []string{
		"", "### Overwrites in a large index", "",
		fmt.Sprintf("The index of one disk alone, with %d replicas and a cache of %d MiB. The data is written in order, "+
			"and then overwritten at random in blocks of 4 KiB, for %d checkpoints. Compactions count. "+
			"The aims at 1,000 GiB are 25 us and 1,000 bytes.", indexReplicas, indexCacheBytes>>20, o.indexCheckpoints),
		"",
		"| data | index | CPU for an overwrite | index bytes written for it | CPU to open | memory without the cache |",
		"|---|---|---|---|---|---|",
	}
	for size := range strings.SplitSeq(o.indexGiB, ",") {
		gib, err := strconv.ParseUint(size, 10, 16)
		if err != nil || gib == 0 {
			return nil, fmt.Errorf("-index-gib: %q is not a number from 1 to 65535", size)
		}
		d := newIndexDisk(filepath.Join(dir, size), gib)
		line, err := d.measure(ctx, o)
		if err := errors.Join(err, d.close(), os.RemoveAll(d.dir)); err != nil {
			return nil, fmt.Errorf("%d GiB: %w", gib, err)
		}
		lines = append(lines, line)
	}
	return lines, nil
}

// indexDisk drives an index as a node would, with a log that has no end.
type indexDisk struct {
	dir      string
	gib      uint64
	random   *rand.Rand
	store    *pebblestore.Store
	db       *index.DB
	replicas []*index.Replica
	tail     uint64 // blocks in the log
	crcs     [mibBlocks]uint32
}

func newIndexDisk(dir string, gib uint64) *indexDisk {
	return &indexDisk{dir: dir, gib: gib, random: rand.New(rand.NewPCG(1, 2))}
}

func (d *indexDisk) measure(ctx context.Context, o options) (string, error) {
	if err := d.open(); err != nil {
		return "", err
	}
	if err := d.fill(ctx); err != nil {
		return "", err
	}
	cpu, written, err := d.overwrite(ctx, o)
	if err != nil {
		return "", err
	}
	size := d.store.Metrics().Total().TablesSize
	opening, memory, err := d.reopen()
	return fmt.Sprintf("| %d GiB | %d MiB | %.1f us | %d | %.2f s | %d MiB |", d.gib, size>>20, float64(cpu)/1e3,
		written, opening.Seconds(), memory>>20), err
}

func (d *indexDisk) open() (err error) {
	d.store, err = pebblestore.Open(d.dir,
		pebblestore.Options{FS: pebblefs.New(vfs.NewOS(), vfs.ClassIndex), CacheBytes: indexCacheBytes})
	if err != nil {
		return err
	}
	if d.db, err = index.Open(d.store, index.Options{}); err != nil {
		return err
	}
	d.db.AllowJournal(true)
	d.replicas = d.db.Replicas()
	return nil
}

func (d *indexDisk) close() (err error) {
	if d.db != nil {
		err = d.db.Close()
	}
	if d.store != nil {
		err = errors.Join(err, d.store.Close())
	}
	d.db, d.store, d.replicas = nil, nil, nil
	return err
}

func (d *indexDisk) replicaMiB() uint64 { return d.gib << 10 / indexReplicas }

// fill writes to the replicas by turns, so that each segment has blocks of all of them.
func (d *indexDisk) fill(ctx context.Context) error {
	for i := range indexReplicas {
		r, err := d.db.Create(seglog.ReplicaKey{Group: block.GroupID(i + 1), Replica: 1}, index.Creation{Term: 1})
		if err != nil {
			return err
		}
		if err := d.apply(r, wire.Command{Type: wire.CmdFence, Size: block.MaxVolumeBytes, Settings: 1}); err != nil {
			return err
		}
		d.replicas = append(d.replicas, r)
	}
	for mib := range d.replicaMiB() {
		for _, r := range d.replicas {
			if err := d.write(r, mib*mibBlocks, mibBlocks); err != nil {
				return err
			}
		}
		if (mib+1)%indexFillMiB == 0 || mib+1 == d.replicaMiB() {
			if err := d.checkpoint(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// overwrite returns the processor time and the bytes written for each random overwrite.
func (d *indexDisk) overwrite(ctx context.Context, o options) (cpu time.Duration, written int64, err error) {
	if o.profiles != "" {
		stop, err := profileSelf(filepath.Join(o.profiles, fmt.Sprintf("index-%d.pb.gz", d.gib)))
		if err != nil {
			return 0, 0, err
		}
		defer stop()
	}
	writes := node.DefaultPace.CheckpointBytes / block.Size
	for i := range o.indexCheckpoints {
		c, w := selfCPU(), d.written()
		for range writes {
			r := d.replicas[d.random.IntN(indexReplicas)]
			if err := d.write(r, d.random.Uint64N(d.replicaMiB()*mibBlocks), 1); err != nil {
				return 0, 0, err
			}
		}
		if err := d.checkpoint(ctx); err != nil {
			return 0, 0, err
		}
		c, w = (selfCPU()-c)/time.Duration(writes), (d.written()-w)/writes
		fmt.Fprintf(os.Stderr, "index of %d GiB, checkpoint %d: %v and %d bytes an overwrite\n", d.gib, i+1, c, w)
		cpu, written = cpu+c, written+w
	}
	return cpu / time.Duration(o.indexCheckpoints), written / int64(o.indexCheckpoints), nil
}

// reopen returns the processor time of a start, and the memory that the index then has apart from its store.
func (d *indexDisk) reopen() (cpu time.Duration, memory int64, err error) {
	if err := d.close(); err != nil {
		return 0, 0, err
	}
	runtime.GC()
	cpu = selfCPU()
	if err := d.open(); err != nil {
		return 0, 0, err
	}
	cpu = selfCPU() - cpu
	if got, want := d.db.LiveTotal(), int64(d.replicaMiB()*mibBlocks*indexReplicas); got != want {
		return 0, 0, fmt.Errorf("%d blocks are live after a restart, but the volumes have %d", got, want)
	}
	memory = liveHeap()
	err = d.db.Close()
	d.db, d.replicas = nil, nil
	return cpu, memory - liveHeap(), err
}

func (d *indexDisk) write(r *index.Replica, at uint64, count uint16) error {
	for i := range count {
		d.crcs[i] = d.random.Uint32()
	}
	return d.apply(r, wire.Command{Type: wire.CmdWrite, Chunk: block.Chunk(at / block.BlocksPerChunk),
		Block: block.Index(at % block.BlocksPerChunk), Count: count, PayloadBytes: uint32(count) * block.Size,
		CRCs: d.crcs[:count]})
}

func (d *indexDisk) apply(r *index.Replica, cmd wire.Command) error {
	const segmentBlocks = seglog.DefaultSegmentBytes / block.Size
	last, term := r.Applied()
	cmd.Volume, cmd.Epoch, cmd.Nonce = block.VolumeID{1}, 1, 1
	cmd.OpSeq, cmd.Floor = block.OpSeq(last), block.OpSeq(last)
	res, err := r.Apply(last+1, term, &cmd,
		seglog.Location{Segment: seglog.SegmentID(1 + d.tail/segmentBlocks), Block: uint16(d.tail % segmentBlocks)})
	d.tail += uint64(cmd.Count)
	if err == nil && res.Outcome != wire.OutcomeApplied {
		err = fmt.Errorf("the index has refused a command: %v", res.Outcome)
	}
	return err
}

// checkpoint also waits for the compactions that follow.
func (d *indexDisk) checkpoint(ctx context.Context) error {
	do := func(j *index.Job) error {
		j.Run()
		return j.Finish()
	}
	for _, r := range d.replicas {
		if j := r.StartCheckpoint(); j != nil {
			if err := do(j); err != nil {
				return err
			}
		}
	}
	err := do(d.db.StartFlush())
	for quiet := 0; quiet < 3 && err == nil; quiet++ {
		if d.store.Metrics().Compact.NumInProgress > 0 {
			quiet = 0
		}
		err = pass(ctx, 100*time.Millisecond)
	}
	return err
}

func (d *indexDisk) written() int64 {
	var n uint64
	for _, level := range d.store.Metrics().Levels {
		n += level.TableBytesFlushed + level.TableBytesCompacted
	}
	return int64(n)
}

// selfCPU returns the processor time of this process.
func selfCPU() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // fails only for invalid arguments
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func liveHeap() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC() // pools are emptied by the second collection
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// profileSelf writes a CPU profile of this process to path, until stop is called.
func profileSelf(path string) (stop func(), err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, err
	}
	f, err := os.Create(path)
	if err != nil {
		return nil, err
	}
	if err := pprof.StartCPUProfile(f); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return func() {
		pprof.StopCPUProfile()
		f.Close()
	}, nil
}
