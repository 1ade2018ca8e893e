package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

const (
	// flushTime limits how long a detach waits for a device's dirty pages to be written.
	flushTime = 15 * time.Second
	// openTime limits the wait for opening a device. The kernel may read the partition table first, which blocks
	// while no gateway answers.
	openTime = 2 * time.Second
	// FlushFlag is the hidden flag of `firn detach` that runs FlushInherited. The argument is the number of files.
	FlushFlag = "flush-inherited"
)

// flush writes the dirty pages of the NBD device and its partitions to the volume. The kernel does that only at the
// last close, so a reader keeps the data of a finished writer in memory. A dm-crypt mapping needs no flush, because
// lockDevice refuses one that is open.
func (v View) flush() error {
	files, err := v.openAll()
	if err == nil && len(files) > 0 {
		err = flushInChild(files)
	}
	if err == nil {
		return nil
	}
	return block.Errorf(block.Busy,
		"%[1]s (volume %[2]s) stays attached, because its cached writes may not have reached the volume: %[3]v; see `firn attach ls` and try again, or run `firn detach %[1]s --force`, which drops them",
		v.Device, v.Export, err)
}

// openAll opens the NBD device and its partitions, each of which has its own page cache. If that blocks and no
// write is in flight, it returns no files: the kernel writes all dirty pages before it reads a partition table.
func (v View) openAll() ([]*os.File, error) {
	name := filepath.Base(v.nbdDevice())
	dir := filepath.Join("/sys/block", name)
	partitions, _ := filepath.Glob(filepath.Join(dir, name+"p*")) // the pattern is valid
	var files []*os.File
	opened, late := make(chan error), make(chan struct{})
	go func() {
		var errs []error
		for _, path := range append(partitions, dir) {
			if f, err := os.Open("/dev/" + filepath.Base(path)); err == nil {
				files = append(files, f)
			} else if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, unix.ENXIO) {
				errs = append(errs, err)
			}
		}
		if len(errs) > 0 {
			closeAll(files)
			files = nil
		}
		select {
		case opened <- errors.Join(errs...):
		case <-late:
			closeAll(files)
		}
	}()
	select {
	case err := <-opened:
		return files, err
	case <-time.After(openTime):
		close(late)
	}
	text, err := os.ReadFile(filepath.Join(dir, "inflight"))
	if counts := strings.Fields(string(text)); len(counts) == 2 && counts[1] != "0" { // reads, writes
		err = errors.New("writes are still in flight")
	}
	return nil, err
}

func closeAll(files []*os.File) {
	for _, f := range files {
		f.Close()
	}
}

// flushInChild runs FlushInherited in a child process, and closes the files. No signal interrupts a wait for
// writes, so a process that waited itself could not exit after the time limit.
func flushInChild(files []*os.File) error {
	var said strings.Builder
	cmd := daemon.Self("detach", "--"+FlushFlag, strconv.Itoa(len(files)))
	cmd.ExtraFiles, cmd.Stderr = files, &said
	err := cmd.Start()
	closeAll(files)
	if err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	select {
	case err = <-ended:
	case <-time.After(flushTime):
		return fmt.Errorf("they were not written within %v", flushTime)
	}
	if err != nil && said.Len() > 0 {
		return errors.New(strings.TrimPrefix(strings.TrimSpace(said.String()), "firn: "))
	}
	return err
}

// FlushInherited writes the dirty pages of the count files that follow standard error, and waits for them.
//
// It does not use fsync, which always sends a request, and so would wait for a gateway even if no page is dirty.
// That request is not needed: a gateway makes each write durable before it answers.
func FlushInherited(count string) error {
	n, err := strconv.Atoi(count)
	for fd := 3; fd < 3+n && err == nil; fd++ {
		// Discard any old write error, which may be that of an earlier volume on this device. The range is beyond
		// the end, so this call waits for nothing.
		unix.SyncFileRange(fd, 1<<62, 1, unix.SYNC_FILE_RANGE_WAIT_BEFORE)
		err = unix.SyncFileRange(fd, 0, 0, unix.SYNC_FILE_RANGE_WRITE_AND_WAIT)
	}
	return err
}
