package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

const (
	// The volume of a live restore has liveGiB, and liveDataBytes at the beginning of each.
	liveGiB       = 1024
	liveDataBytes = 256 << 10
	liveTurns     = 3
	// The file system has filesGiB. It holds one file of bulkGiB, and smallFolders with smallFiles each.
	filesGiB, bulkGiB        = 10, 1
	smallFolders, smallFiles = 100, 100
	// The volume of a standby gets standbyMiB of writes a second, for standbyTime.
	standbyMiB  = 10
	standbyTime = 190 * time.Second
)

// recoveryBench is two sites with nothing but a distant store between them.
type recoveryBench struct {
	backupBench
	second *running
	far    *distantStore
}

// measureRecovery measures how soon data come back: by a live restore, as one file, and at a standby.
func measureRecovery(ctx context.Context, firn, dir string, o options) ([]string, error) {
	objects, err := os.MkdirTemp("/dev/shm", "firn-bench-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(objects)
	b := &recoveryBench{backupBench: backupBench{tierBench{o: o}, dir, objects}}
	if err := b.startStore(ctx, objects); err != nil {
		return nil, err
	}
	defer b.store.stop()
	b.far = newDistantStore(b.store.addr)
	defer b.far.Close()
	if b.address, err = process.S3URL(objects, "bench", b.far.Listener.Addr().String()); err != nil {
		return nil, err
	}
	for i, site := range []**running{&b.running, &b.second} {
		r, err := startFirn(ctx, firn, filepath.Join(dir, fmt.Sprint("site", i)), "--capacity", "8G")
		if err != nil {
			return nil, err
		}
		defer r.stop()
		if err := r.waitReady(ctx); err != nil {
			return nil, err
		}
		if _, err := r.command(ctx, "store", "add", "offsite", b.address); err != nil {
			return nil, err
		}
		*site = r
	}
	b.p("\n### Coming back\n")
	b.p("Two clusters of one node, and an S3 server (versitygw) with its data in memory, on the same machine. "+
		"A proxy adds %d ms to each request and to each new connection. Incompressible data.",
		storeDistance.Milliseconds())
	b.p("\n| | aim | measured |\n|---|---|---|")
	for _, step := range []struct {
		name string
		do   func(context.Context) error
	}{{"live", b.liveRestore}, {"file", b.oneFile}, {"standby", b.standbyLag}} {
		if !strings.Contains(step.name, o.only) {
			continue
		}
		if err := step.do(ctx); err != nil {
			return nil, errors.Join(fmt.Errorf("%s: %w", step.name, err), b.died(), b.second.died(), b.store.died())
		}
		fmt.Fprintln(os.Stderr, "recovery:", b.lines[len(b.lines)-1])
	}
	return b.lines, nil
}

// transfer connects to a volume, and reads or writes p.
func (r *running) transfer(ctx context.Context, volume string, command wire.Command, p []byte, off int64) error {
	conn, err := client.Dial(ctx, r.addr, client.Options{Export: volume})
	if err != nil {
		return err
	}
	return errors.Join(conn.Do(ctx, &client.Call{Command: command, Off: uint64(off), Data: p}), conn.Close())
}

// liveRestore measures the time from the start of the command until a read has returned the right data.
func (b *recoveryBench) liveRestore(ctx context.Context) error {
	if _, err := b.command(ctx, "volume", "create", "large", fmt.Sprint(liveGiB, "G")); err != nil {
		return err
	}
	err := b.write(ctx, "large", fmt.Sprint("--rw=write:", 1<<30-liveDataBytes), fmt.Sprint("--bs=", liveDataBytes),
		fmt.Sprint("--size=", liveGiB, "G"), fmt.Sprint("--io_size=", liveGiB*liveDataBytes))
	if err != nil {
		return err
	}
	if _, err := b.command(ctx, "backup", "large", b.address); err != nil {
		return err
	}
	var took []time.Duration
	for turn := range liveTurns {
		name, got, want := fmt.Sprint("live", turn), make([]byte, block.Size), make([]byte, block.Size)
		off := mathrand.Int64N(liveGiB)<<30 + mathrand.Int64N(liveDataBytes/block.Size)*block.Size
		begun := time.Now()
		if _, err := b.second.command(ctx, "restore", b.address, "large", "--live", "--name", name); err != nil {
			return err
		}
		ready := time.Since(begun)
		err := b.second.transfer(ctx, name, wire.CmdRead, got, off)
		took = append(took, time.Since(begun))
		fmt.Fprintf(os.Stderr, "recovery: a volume after %v, the first read after %v\n", ready, took[turn])
		if err := errors.Join(err, b.transfer(ctx, "large", wire.CmdRead, want, off)); err != nil {
			return err
		}
		if !bytes.Equal(got, want) || bytes.Equal(want, make([]byte, block.Size)) {
			return fmt.Errorf("the block at %d is not what was written", off)
		}
		if _, err := b.second.command(ctx, "volume", "rm", name, "--now", "--yes"); err != nil {
			return err
		}
	}
	b.p("| `firn restore --live` of 1 TiB with %d KiB in every GiB, and then a read at a random place: the slowest of %d | <= 2 s | **%.2f s** |",
		liveDataBytes>>10, liveTurns, slices.Max(took).Seconds())
	return nil
}

// fillTree writes the files of the file system.
func fillTree(dir string) error {
	write := func(name string, bytes int64) error {
		name = filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			return err
		}
		f, err := os.Create(name)
		if err != nil {
			return err
		}
		_, err = io.CopyN(f, rand.Reader, bytes)
		return errors.Join(err, f.Close())
	}
	err := write("bulk", bulkGiB<<30)
	for i := 0; i < smallFolders*smallFiles && err == nil; i++ {
		err = write(smallFile(i), block.Size)
	}
	return err
}

func smallFile(i int) string { return fmt.Sprintf("home/%d/%d", i/smallFiles, i%smallFiles) }

// oneFile counts what the store sends while a backup is mounted, and one file is read.
func (b *recoveryBench) oneFile(ctx context.Context) error {
	if os.Geteuid() != 0 {
		b.p("| bytes fetched for one small file | <= 64 MiB | not measured: mounting needs root |")
		return nil
	}
	tree, image, mount := filepath.Join(b.dir, "tree"), filepath.Join(b.dir, "fs.raw"), filepath.Join(b.dir, "mount")
	if err := errors.Join(fillTree(tree), os.Mkdir(mount, 0o755)); err != nil {
		return err
	}
	out, err := exec.CommandContext(ctx, "mkfs.ext4", "-q", "-d", tree, image,
		fmt.Sprint(filesGiB, "G")).CombinedOutput()
	if err != nil {
		return fmt.Errorf("mkfs.ext4: %w: %s", err, out)
	}
	for _, args := range [][]string{{"volume", "import", image, "files"}, {"backup", "files", b.address}} {
		if _, err := b.command(ctx, args...); err != nil {
			return err
		}
	}
	name := smallFile(mathrand.N(smallFolders * smallFiles))
	want, err := os.ReadFile(filepath.Join(tree, name))
	if err != nil {
		return err
	}
	before, begun := b.far.sent.Load(), time.Now()
	// It must not be killed, or the mount would stay.
	mounted, err := launch(context.WithoutCancel(ctx), "", b.firn, "backup", "mount", b.address, "files", mount,
		"--foreground", "--run-dir", filepath.Join(b.dir, "run"), "--api", b.api)
	if err != nil {
		return err
	}
	var got []byte
	for ; got == nil && err == nil && time.Since(begun) < process.Patience; err = errors.Join(mounted.died(),
		pass(ctx, 20*time.Millisecond)) {
		got, _ = os.ReadFile(filepath.Join(mount, name)) // it is missing until the mount is done
	}
	took := time.Since(begun)
	if mounted.stop(); !bytes.Equal(got, want) {
		return errors.Join(err, fmt.Errorf("%s has not come back: %s", name, mounted.log))
	}
	b.p("| bytes fetched by `firn backup mount` for one of %d small files: ext4 of %d GiB, with %d GiB of other data | <= 64 MiB | **%.1f MiB** (in %.1f s) |",
		smallFolders*smallFiles, filesGiB, bulkGiB, float64(b.far.sent.Load()-before)/(1<<20), took.Seconds())
	return nil
}

// standbyLag writes the time into a volume's first block each second, and reads it at the other site.
func (b *recoveryBench) standbyLag(ctx context.Context) error {
	p, begun := make([]byte, block.Size), time.Now()
	for _, args := range [][]string{{"volume", "set", "bench", "backup=offsite", "every=1min"},
		{"volume", "backup", "bench"}} {
		if _, err := b.command(ctx, args...); err != nil {
			return err
		}
	}
	if _, err := b.second.command(ctx, "volume", "follow", "offsite", "bench", "--name", "copy"); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	written := make(chan error, 1)
	go func() {
		written <- b.write(ctx, "bench", "--thread", "--rw=randwrite", "--bs=64k", "--offset=64k", "--time_based",
			fmt.Sprint("--size=", volumeBytes-64<<10), fmt.Sprint("--rate=", standbyMiB<<20),
			fmt.Sprint("--runtime=", standbyTime.Seconds()))
	}()
	var behind []time.Duration
	for len(written) == 0 {
		binary.LittleEndian.PutUint64(p, uint64(time.Since(begun)))
		if err := errors.Join(b.transfer(ctx, "bench", wire.CmdWrite, p, 0), pass(ctx, time.Second),
			b.second.transfer(ctx, "copy", wire.CmdRead, p, 0)); err != nil {
			cancel()
			<-written
			return err
		}
		behind = append(behind, time.Since(begun)-time.Duration(binary.LittleEndian.Uint64(p)))
	}
	if err := <-written; err != nil {
		return err
	}
	slices.Sort(behind)
	b.p("| age of a standby's data, with a backup each minute and %d MiB/s of random writes of 64 KiB: the most in %.0f s | <= 120 s | **%.0f s** (median %.0f s) |",
		standbyMiB, standbyTime.Seconds(), slices.Max(behind).Seconds(), behind[len(behind)/2].Seconds())
	return nil
}
