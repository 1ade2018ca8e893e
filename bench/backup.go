package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/wire"
)

const (
	// backupBytes is how much of the volume is written. The volume is backed up and restored backupTurns times.
	backupBytes = 512 << 20
	backupTurns = 3
	// backupDays is the number of incremental backups, each after 1 % of the data has changed.
	backupDays = 30
	// plainWorkers is how many objects the plain upload and download transfer at once. A backup uses the same number.
	plainWorkers = 8
	// modelBytes is the size of the volume for which memory is measured, and modelPart the range that a
	// backup works on at a time.
	modelBytes = 10 << 40
	modelPart  = 32 << 30
)

// backupBench measures backups to the S3 server of a tierBench.
type backupBench struct {
	tierBench
	dir, objects string
}

// measureBackup compares backups and restores with plain transfers to the same S3 server.
func measureBackup(ctx context.Context, firn, dir string, o options) ([]string, error) {
	objects, err := os.MkdirTemp("/dev/shm", "firn-bench-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(objects)
	b := &backupBench{tierBench{o: o}, dir, objects}
	if err := b.startStore(ctx, objects); err != nil {
		return nil, err
	}
	defer b.store.stop()
	if b.running, err = startFirn(ctx, firn, filepath.Join(dir, "firn")); err != nil {
		return nil, err
	}
	defer b.running.stop()
	b.p("\n### Backups\n")
	b.p("`firn up` with one node, and an S3 server (versitygw) with its data in memory, on the same machine. %d MiB of incompressible data. "+
		"Plain transfers move objects of 4 MiB, %d at a time, between a file on the node's disk and the same server. Speeds are medians of %d turns.",
		backupBytes>>20, plainWorkers, backupTurns)
	b.p("\n| | aim | measured |\n|---|---|---|")
	for _, step := range []func(context.Context) error{b.waitReady, b.speed, b.rewrites, b.increments, b.memory} {
		if err := step(ctx); err != nil {
			return nil, errors.Join(err, b.running.died(), b.store.died())
		}
	}
	b.p("\nThe volume of 10 TiB is a model. A backup works on %d GiB at a time, so only the first such part has data in every chunk and 1 %% of its size changed. Each of the others has one block that changed.",
		modelPart>>30)
	return b.lines, nil
}

// ran is the result of a firn command: its peak memory and, for a backup, the bytes stored.
type ran struct {
	Stored int64 `json:"stored_bytes"`
	memory int64 // peak resident memory, in bytes
}

func (b *backupBench) run(ctx context.Context, args ...string) (r ran, err error) {
	cmd := exec.CommandContext(ctx, b.firn, append(args, "--json", "--api", b.api)...)
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, os.Stderr
	if err := cmd.Start(); err != nil {
		return r, err
	}
	ended := make(chan error)
	go func() { ended <- cmd.Wait() }()
	// The maxrss that Wait reports is useless, because the child inherits this process's value. Poll instead.
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", cmd.Process.Pid)) // it may have exited
			_, peak, _ := strings.Cut(string(status), "VmHWM:")
			var kib int64
			if _, err := fmt.Sscan(peak, &kib); err == nil {
				r.memory = kib << 10
			}
		case err := <-ended:
			if err != nil {
				return r, fmt.Errorf("firn %s: %w", args[0], err)
			}
			return r, json.Unmarshal(out.Bytes(), &r)
		}
	}
}

// plain calls move for each object of a plain transfer. It passes the named file, which move reads or writes.
func (b *backupBench) plain(name string, move func(f *os.File, object string, off int64, p []byte) error) error {
	f, err := os.OpenFile(filepath.Join(b.dir, name), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	failed := make([]error, plainWorkers)
	var workers sync.WaitGroup
	for w := range plainWorkers {
		workers.Go(func() {
			p := make([]byte, block.ChunkBytes)
			for i := w; i < backupBytes/block.ChunkBytes && failed[w] == nil; i += plainWorkers {
				failed[w] = move(f, "plain/"+strconv.Itoa(i), int64(i)*block.ChunkBytes, p)
			}
		})
	}
	workers.Wait()
	return errors.Join(errors.Join(failed...), f.Sync(), f.Close())
}

// speed measures full backups and restores, alternating with plain transfers.
func (b *backupBench) speed(ctx context.Context) error {
	fill := job{rw: "write", blockBytes: 1 << 20, depth: 4, sizeBytes: backupBytes}
	if _, err := runFio(ctx, b.uri, fill, 0); err != nil {
		return err
	}
	err := b.plain("source", func(f *os.File, _ string, off int64, p []byte) error {
		rand.Read(p) // never fails
		_, err := f.WriteAt(p, off)
		return err
	})
	if err != nil {
		return err
	}
	var memory int64
	firn := func(args ...string) func() error {
		return func() error {
			r, err := b.run(ctx, args...)
			if args[0] == "backup" {
				memory = max(memory, r.memory)
			}
			return err
		}
	}
	file := filepath.Join(b.dir, "restored")
	steps := []struct {
		what  string
		plain int // the step that it is compared with
		do    func() error
		rates []float64
	}{
		{what: "plain upload", do: func() error {
			return b.plain("source", func(f *os.File, object string, off int64, p []byte) error {
				if _, err := f.ReadAt(p, off); err != nil {
					return err
				}
				return b.bucket.Put(ctx, object, p)
			})
		}},
		{what: "plain download", plain: 1, do: func() error {
			return b.plain("copy", func(f *os.File, object string, off int64, _ []byte) error {
				p, err := b.bucket.Get(ctx, object, 0, block.ChunkBytes)
				if err == nil {
					_, err = f.WriteAt(p, off)
				}
				return err
			})
		}},
		{what: "`firn backup`", do: firn("backup", "bench", b.address, "--full")},
		{what: "`firn restore --to FILE`", plain: 1, do: firn("restore", b.address, "bench", "--to", file)},
		{what: "`firn restore`, into a volume", plain: 1, do: firn("restore", b.address, "bench", "--name", "back")},
	}
	for turn := range backupTurns {
		if err := b.empty(); err != nil {
			return err
		}
		for i := range steps {
			begun := time.Now()
			if err := steps[i].do(); err != nil {
				return err
			}
			rate := float64(backupBytes>>20) / time.Since(begun).Seconds()
			fmt.Fprintf(os.Stderr, "backup: turn %d, %s: %.0f MiB/s\n", turn+1, steps[i].what, rate)
			steps[i].rates = append(steps[i].rates, rate)
			// Each download finds the same page cache.
			if err := errors.Join(os.RemoveAll(file), os.RemoveAll(filepath.Join(b.dir, "copy"))); err != nil {
				return err
			}
		}
		if _, err := b.command(ctx, "volume", "rm", "back", "--now", "--yes"); err != nil {
			return err
		}
	}
	median := func(i int) float64 { return slices.Sorted(slices.Values(steps[i].rates))[backupTurns/2] }
	for i, s := range steps {
		if s.plain == i {
			b.p("| %s | | %.0f MiB/s |", s.what, median(i))
		} else {
			b.p("| %s, of the %s | >= 0.8 | **%.2f** (%.0f MiB/s) |", s.what, steps[s.plain].what,
				median(i)/median(s.plain), median(i))
		}
	}
	b.p("| memory of a full backup | <= 200 MiB | **%d MiB** |", memory>>20)
	return nil
}

// empty removes all objects, so that the next backup is a full one.
func (b *backupBench) empty() error { return os.RemoveAll(filepath.Join(b.objects, "bench", "firn")) }

// write writes to a volume with fio. args are fio options that select which blocks to write.
func (b *backupBench) write(ctx context.Context, volume string, args ...string) error {
	out, err := exec.CommandContext(ctx, "fio", append([]string{"--name=bench", "--ioengine=nbd", "--iodepth=16",
		"--uri=nbd://" + b.addr + "/" + volume, "--refill_buffers"}, args...)...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("fio: %w: %s", err, out)
	}
	return nil
}

// change overwrites 1 % of the first size bytes of a volume with random, non-overlapping 64 KiB writes.
// It returns the number of bytes written.
func (b *backupBench) change(ctx context.Context, volume string, size int64, seed int) (int64, error) {
	changed := size / 100 &^ (64<<10 - 1)
	return changed, b.write(ctx, volume, "--rw=randwrite", "--bs=64k", "--randrepeat=0",
		fmt.Sprint("--randseed=", seed), fmt.Sprint("--size=", size), fmt.Sprint("--io_size=", changed))
}

// increments measures how much a month of nightly backups stores. The later backups also merge older objects.
func (b *backupBench) increments(ctx context.Context) error {
	if _, err := b.run(ctx, "backup", "bench", b.address, "--full"); err != nil {
		return err
	}
	var changed, stored int64
	for day := 1; day <= backupDays; day++ {
		n, err := b.change(ctx, "bench", backupBytes, day)
		if err != nil {
			return err
		}
		r, err := b.run(ctx, "backup", "bench", b.address)
		if err != nil {
			return err
		}
		changed, stored = changed+n, stored+r.Stored
		if day == 7 || day == backupDays {
			b.p("| bytes stored for each that changed: %d backups, each after random writes of 64 KiB to 1 %% | <= 1.3 | **%.2f** |",
				day, float64(stored)/float64(changed))
		}
	}
	return nil
}

// rewrites measures a backup after 100 MiB were written again, of which every twentieth block differs.
func (b *backupBench) rewrites(ctx context.Context) error {
	p := make([]byte, 5<<20)
	for off := int64(0); off < 100<<20; off += int64(len(p)) {
		err := b.transfer(ctx, "bench", wire.CmdRead, p, off)
		for i := 0; i < len(p); i += 20 * block.Size {
			p[i]++
		}
		if err := errors.Join(err, b.transfer(ctx, "bench", wire.CmdWrite, p, off)); err != nil {
			return err
		}
	}
	r, err := b.run(ctx, "backup", "bench", b.address)
	b.p("| stored after 100 MiB were written again, of which 5 MiB differ | | **%.1f MiB** |",
		float64(r.Stored)/(1<<20))
	return err
}

// memory measures an incremental backup of a large volume.
func (b *backupBench) memory(ctx context.Context) error {
	fmt.Fprintln(os.Stderr, "backup: a volume of 10 TiB")
	if _, err := b.command(ctx, "volume", "create", "model", strconv.Itoa(modelBytes)); err != nil {
		return err
	}
	blockEvery := func(stride, size int64) error {
		return b.write(ctx, "model", fmt.Sprint("--rw=write:", stride-block.Size), "--bs=4k",
			fmt.Sprint("--size=", size), fmt.Sprint("--io_size=", size/stride*block.Size))
	}
	if err := errors.Join(blockEvery(block.ChunkBytes, modelPart), blockEvery(modelPart, modelBytes)); err != nil {
		return err
	}
	if _, err := b.run(ctx, "backup", "model", b.address); err != nil {
		return err
	}
	_, err := b.change(ctx, "model", modelPart, 1)
	if err := errors.Join(err, blockEvery(modelPart, modelBytes)); err != nil {
		return err
	}
	r, err := b.run(ctx, "backup", "model", b.address)
	b.p("| memory of a backup of 10 TiB with 1 %% changed | <= 200 MiB | **%d MiB** |", r.memory>>20)
	return err
}
