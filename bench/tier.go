package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
	"firn.io/firn/tier"
)

// hotVolume is written while another volume becomes cold, or while the object store does not
// answer.
const hotVolume = "hot"

var (
	hotWrites = job{name: "4 KiB random write, 4 in flight", rw: "randwrite", blockBytes: 4096, depth: 4,
		sizeBytes: 256 << 20}
	coldReads = []job{
		{name: "1 MiB sequential, 4 in flight", rw: "read", blockBytes: 1 << 20, depth: 4},
		{name: "1 MiB sequential, 1 in flight", rw: "read", blockBytes: 1 << 20, depth: 1},
		{name: "4 KiB random, 1 in flight", rw: "randread", blockBytes: 4096, depth: 1},
		{name: "4 KiB random, 32 in flight", rw: "randread", blockBytes: 4096, depth: 32},
	}
)

// tierUse holds the fields of `firn tier status --json` that the benchmark needs.
type tierUse struct {
	HotBytes  int64 `json:"hot_bytes"`
	ColdBytes int64 `json:"cold_bytes"`
	Nodes     []struct {
		Uploaded      int64 `json:"uploaded_chunks"`
		UploadedBytes int64 `json:"uploaded_bytes"`
		Fetches       int64 `json:"fetches"`
		FetchedBytes  int64 `json:"fetched_bytes"`
	} `json:"nodes"`
}

// moved returns the number of PUTs and GETs to the store and the bytes that they transferred, summed over all nodes.
func (u tierUse) moved() (puts, putBytes, gets, getBytes int64) {
	for _, n := range u.Nodes {
		puts, putBytes, gets, getBytes = puts+n.Uploaded, putBytes+n.UploadedBytes, gets+n.Fetches,
			getBytes+n.FetchedBytes
	}
	return puts, putBytes, gets, getBytes
}

// tierBench is a cluster of three nodes in one process, with an S3 server on the same machine.
type tierBench struct {
	*running
	store   *running
	address string // the URL of bucket
	bucket  tier.Bucket
	o       options
	lines   []string
}

func (b *tierBench) p(format string, args ...any) {
	b.lines = append(b.lines, fmt.Sprintf(format, args...))
}

// measureTier moves a volume to an object store and reads it back from there.
func measureTier(ctx context.Context, firn, dir string, o options) ([]string, error) {
	// The objects are kept in memory. On the same disk, the server's writes would delay the syncs
	// of Firn's logs.
	objects, err := os.MkdirTemp("/dev/shm", "firn-bench-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(objects)
	b := &tierBench{o: o}
	if err := b.start(ctx, firn, dir, objects); err != nil {
		return nil, err
	}
	defer b.store.stop()
	defer b.running.stop()
	b.p("A volume of %d MiB with 3 replicas under `firn up --nodes 3`, and one S3 server (versitygw) on the same machine, with its data in memory. Incompressible data.",
		volumeBytes>>20)
	for _, part := range []func(context.Context, string) error{b.upload, b.read, b.writeBeside} {
		if err := part(ctx, dir); err != nil {
			return nil, errors.Join(err, b.running.died(), b.store.died())
		}
	}
	return b.lines, nil
}

// startStore starts the S3 server, with its data in the folder objects.
func (b *tierBench) startStore(ctx context.Context, objects string) error {
	ports, err := freePorts(1)
	if err != nil {
		return err
	}
	addr := at(ports[0])
	if b.address, err = process.S3URL(objects, "bench", addr); err != nil {
		return err
	}
	command, err := process.S3Command(addr, objects)
	if err != nil {
		return err
	}
	if b.bucket, err = tier.OpenBucket(b.address); err != nil {
		return err
	}
	if b.store, err = launch(ctx, addr, command[0], command[1:]...); err != nil {
		return err
	}
	b.store.ready = "http://" + addr + "/health"
	if err := b.store.waitReady(ctx); err != nil {
		b.store.stop()
		return err
	}
	return nil
}

func (b *tierBench) start(ctx context.Context, firn, dir, objects string) error {
	err := b.startStore(ctx, objects)
	if err != nil {
		return err
	}
	b.running, err = startFirn(ctx, firn, filepath.Join(dir, "firn"), "--nodes", "3", "--tier", b.address,
		"--tier-after", "never", "--volume", fmt.Sprintf("%s=%d", hotVolume, hotWrites.sizeBytes))
	if err == nil {
		if err = b.waitReady(ctx); err != nil {
			b.running.stop()
		}
	}
	if err != nil {
		b.store.stop()
	}
	return err
}

func (b *tierBench) fill(ctx context.Context) error {
	_, err := runFio(ctx, b.uri, job{rw: "write", blockBytes: 1 << 20, depth: 4}, 0)
	return err
}

func (b *tierBench) tierNow(ctx context.Context) (time.Duration, error) {
	begun := time.Now()
	_, err := b.command(ctx, "tier", "now", "bench")
	return time.Since(begun), err
}

func (b *tierBench) use(ctx context.Context) (u tierUse, err error) {
	out, err := b.command(ctx, "tier", "status", "--json")
	if err == nil {
		err = json.Unmarshal(out, &u)
	}
	return u, err
}

// upload measures uploads to the store, and how much stays on the disks.
func (b *tierBench) upload(ctx context.Context, dir string) error {
	fmt.Fprintln(os.Stderr, "tier: fill and upload")
	if err := b.fill(ctx); err != nil {
		return err
	}
	cpu, err := process.CPUTime(b.PID())
	if err != nil {
		return err
	}
	took, err := b.tierNow(ctx)
	if err != nil {
		return err
	}
	after, err := process.CPUTime(b.PID())
	if err != nil {
		return err
	}
	u, err := b.use(ctx)
	if err != nil {
		return err
	}
	index, err := indexBytes(filepath.Join(dir, "firn"))
	if err != nil {
		return err
	}
	puts, sent, _, _ := u.moved()
	p := b.p
	p("\n### Into the store\n\n| | aim | measured |\n|---|---|---|")
	p("| `firn tier now`, all of the volume | | %.1f s, %.0f MiB/s |",
		took.Seconds(), float64(volumeBytes>>20)/took.Seconds())
	p("| for each second of processor time of Firn | | %.0f MiB |", float64(volumeBytes>>20)/(after-cpu).Seconds())
	p("| PUTs for each GiB | | %.0f |", float64(puts)/volumeBytes*(1<<30))
	p("| bytes in the store for each byte of the volume | | %.3f |", float64(sent)/volumeBytes)
	p("| data that stay on the disks, of the cold data | | %.2f %% |", float64(u.HotBytes)/float64(u.ColdBytes)*100)
	p("| index of each replica, of the cold data | <= 0.5 %% | %.2f %% |", float64(index)/3/float64(u.ColdBytes)*100)
	return nil
}

// indexBytes returns the total size of the indexes below a folder.
func indexBytes(dir string) (n int64, err error) {
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || !strings.Contains(path, "/index/") {
			return ignoreMissing(err)
		}
		info, err := d.Info()
		if err == nil {
			n += info.Size()
		}
		return ignoreMissing(err)
	})
	if err == nil && n == 0 {
		err = fmt.Errorf("there is no index below %s", dir)
	}
	return n, err
}

// ignoreMissing drops errors about files that a running index has just removed.
func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// read compares reads of cold data with direct reads of the objects.
func (b *tierBench) read(ctx context.Context, _ string) error {
	objects, err := b.objects(ctx)
	if err != nil {
		return err
	}
	whole, err := b.get(ctx, objects, coldReads[0], block.ChunkBytes)
	if err != nil {
		return fmt.Errorf("raw reads: %w", err)
	}
	b.p("\n### Reads of cold data\n\nRaw GETs read the volume's objects from the same server, as many at once: 1 MiB each for sequential reads, 64 KiB for random ones. With whole objects, they reach %.0f MiB/s.", whole)
	b.p("\n| read | raw GETs | through Firn | ratio | median | p99 | GETs a read |\n|---|---|---|---|---|---|---|")
	for _, j := range coldReads {
		fmt.Fprintln(os.Stderr, "tier: cold read,", j.name)
		raw, err := b.get(ctx, objects, j, max(int64(j.blockBytes), 64<<10))
		if err != nil {
			return fmt.Errorf("raw reads: %w", err)
		}
		before, err := b.use(ctx)
		if err != nil {
			return err
		}
		each := b.o.each
		if j.rw == "read" {
			each = 0 // one pass only, because a second one would find the data in memory
		}
		profiled := b.profile(ctx, b.o, "cold "+j.name)
		r, err := runFio(ctx, b.uri, j, each)
		if err := errors.Join(err, <-profiled); err != nil {
			return err
		}
		after, err := b.use(ctx)
		if err != nil {
			return err
		}
		_, _, was, _ := before.moved()
		_, _, gets, _ := after.moved()
		rate, unit := r.iops, "/s"
		if j.rw == "read" {
			rate, unit = r.bytesPerSec/(1<<20), " MiB/s"
		}
		b.p("| %s | %.0f%s | %.0f%s | %.2f | %v | %v | %.2f |", j.name, raw, unit, rate, unit, rate/raw,
			r.median.Round(time.Microsecond), r.p99.Round(time.Microsecond), float64(gets-was)/float64(r.ops))
	}
	return nil
}

// objects returns the names of the volume's objects in the bucket, sorted.
func (b *tierBench) objects(ctx context.Context) (names []string, err error) {
	var walk func(folder string) error
	walk = func(folder string) error {
		var folders []string
		err := b.bucket.List(ctx, folder, func(item tier.Item) bool {
			if name := item.Name; strings.HasSuffix(name, "/") {
				folders = append(folders, name)
			} else if !strings.HasSuffix(name, "store-id") && !strings.Contains(name, "check-") {
				names = append(names, name)
			}
			return true
		})
		for _, f := range folders {
			err = errors.Join(err, walk(f))
		}
		return err
	}
	if err = walk(""); err == nil && len(names) == 0 {
		err = errors.New("there are no objects")
	}
	slices.Sort(names)
	return names, err
}

// get returns the store's throughput with GETs of n bytes: requests per second, or MiB per second for
// sequential jobs.
func (b *tierBench) get(ctx context.Context, objects []string, j job, n int64) (float64, error) {
	var mutex sync.Mutex
	var failed error
	var requests, bytes int64
	next, begun := 0, time.Now()
	take := func() (name string, from int64, more bool) {
		mutex.Lock()
		defer mutex.Unlock()
		i := next
		next++
		if j.rw == "read" {
			each := int(block.ChunkBytes / n)
			return objects[i/each%len(objects)], int64(i%each) * n, failed == nil && i < each*len(objects)
		}
		// A stride that shares no divisor with the number of objects visits them in scattered
		// order.
		return objects[i*7919%len(objects)], int64(i*31%60) * n, failed == nil && time.Since(begun) < b.o.each
	}
	var workers sync.WaitGroup
	for range j.depth {
		workers.Go(func() {
			for {
				name, from, more := take()
				if !more {
					return
				}
				p, err := b.bucket.Get(ctx, name, from, n)
				mutex.Lock()
				requests, bytes, failed = requests+1, bytes+int64(len(p)), errors.Join(failed, err)
				mutex.Unlock()
			}
		})
	}
	workers.Wait()
	took := time.Since(begun).Seconds()
	if j.rw == "read" {
		return float64(bytes) / (1 << 20) / took, failed
	}
	return float64(requests) / took, failed
}

// writeBeside measures writes to another volume: alone, during uploads, and while clients wait for
// cold data because the store does not answer.
func (b *tierBench) writeBeside(ctx context.Context, _ string) error {
	fmt.Fprintln(os.Stderr, "tier: writes to a hot volume")
	hot := strings.TrimSuffix(b.uri, "bench") + hotVolume
	write := func(each time.Duration) (fioResult, error) { return runFio(ctx, hot, hotWrites, each) }
	if _, err := write(0); err != nil {
		return err
	}
	alone, err := write(b.o.each)
	if err != nil {
		return err
	}

	// The store hangs while 32 reads of cold data are waiting for it.
	reading, stopReading := context.WithCancel(ctx)
	readers := make(chan struct{})
	b.store.signal(syscall.SIGSTOP)
	go func() {
		defer close(readers)
		_, _ = runFio(reading, b.uri, coldReads[3], 4*b.o.each) // stopReading ends it
	}()
	hanging, err := write(b.o.each)
	b.store.signal(syscall.SIGCONT)
	stopReading()
	<-readers
	if err != nil {
		return err
	}

	if err := b.fill(ctx); err != nil {
		return err
	}
	moved := make(chan error, 1)
	var took time.Duration
	go func() {
		var err error
		took, err = b.tierNow(ctx)
		moved <- err
	}()
	beside, err := write(b.o.each)
	if err := errors.Join(err, <-moved); err != nil {
		return err
	}
	b.p("\n### Writes to a hot volume\n\n%s, on another volume. The upload took %s s, the writes %s s.", hotWrites.name,
		strconv.FormatFloat(took.Seconds(), 'f', 0, 64), strconv.FormatFloat(b.o.each.Seconds(), 'f', 0, 64))
	b.p("\n| | op/s | median | p99 | p99, of that alone | aim |\n|---|---|---|---|---|---|")
	for _, r := range []struct {
		when, aim string
		fioResult
	}{{"alone", "", alone}, {"while the S3 server hangs and 32 reads wait for it", "1", hanging},
		{"while the other volume is uploaded", "<= 1.5", beside}} {
		b.p("| %s | %.0f | %v | %v | %.2f | %s |", r.when, r.iops, r.median.Round(time.Microsecond),
			r.p99.Round(time.Microsecond), float64(r.p99)/float64(alone.p99), r.aim)
	}
	return nil
}

func (r *running) signal(s syscall.Signal) { _ = syscall.Kill(-r.PID(), s) } // fails only if the process has ended
