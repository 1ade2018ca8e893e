package attach

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	armorEnv = "FIRN_ATTACH_ARMORED"
	// localProgramEnv tells a process and its children that they can read the program without their own devices.
	localProgramEnv = "FIRN_ATTACH_LOCAL_PROGRAM"
)

// armor prepares this process for running while the kernel waits for the device. Its memory is not
// swapped out or dropped, its own allocations do not wait for writes to the device, and the kernel
// kills it last when memory runs out. Steps that are not permitted are logged and skipped.
//
// The flag for allocations, PR_SET_IO_FLUSHER, applies to one thread, and new threads inherit it. To get it on all
// threads, the process sets it and then executes itself again.
func armor(log *slog.Logger) {
	if os.Getenv(armorEnv) == "" {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		if err := unix.Prctl(unix.PR_SET_IO_FLUSHER, 1, 0, 0, 0); err != nil {
			log.Warn("memory allocations may wait for writes to the device", "err", err)
		} else {
			err := syscall.Exec("/proc/self/exe", os.Args, append(os.Environ(), armorEnv+"=1"))
			log.Warn("cannot execute this program again", "err", err)
		}
	}
	if err := lockMemory(); err != nil {
		log.Warn("cannot lock memory", "err", err)
	}
	if err := os.WriteFile("/proc/self/oom_score_adj", []byte("-1000"), 0); err != nil {
		log.Warn("this process may be killed when memory runs out", "err", err)
	}
}

// lockMemory locks each page of this process in memory when it is first used. File-backed pages are read in
// at once, because reading them later might need the device; the processes of all devices share them. Other
// pages are not faulted in: the Go runtime maps about 70 MiB of private memory that it hardly touches.
//
// With localProgramEnv, the program's pages are locked at their first use too. Reading one then needs only memory, as
// a new page of the heap does, and PR_SET_IO_FLUSHER covers both.
func lockMemory() error {
	const onFault = unix.MCL_CURRENT | unix.MCL_FUTURE | unix.MCL_ONFAULT
	if os.Getenv(localProgramEnv) != "" && os.Getenv(armorEnv) != "" {
		return errors.Join(ReleaseStartupPages(), unix.Mlockall(onFault))
	}
	if err := unix.Mlockall(onFault); err != nil {
		return err
	}
	return eachFileMapping(func(from, bytes uintptr, _ bool) syscall.Errno {
		_, _, errno := unix.Syscall(unix.SYS_MLOCK, from, bytes, 0)
		return errno
	})
}

// ReleaseStartupPages unmaps the program's unmodified pages until their next use. The initialization of all its
// packages has touched more than half of them.
func ReleaseStartupPages() error {
	return eachFileMapping(func(from, bytes uintptr, constant bool) (errno syscall.Errno) {
		if constant {
			_, _, errno = unix.Syscall(unix.SYS_MADVISE, from, bytes, unix.MADV_DONTNEED)
		}
		return errno
	})
}

// eachFileMapping calls fn for each readable mapping of a file. A constant one is read-only, and has no private
// changes such as relocations.
func eachFileMapping(fn func(from, bytes uintptr, constant bool) syscall.Errno) error {
	maps, err := os.ReadFile("/proc/self/smaps")
	if err != nil {
		return err
	}
	for mapping := range strings.SplitSeq(string(maps), "\nVmFlags:") {
		head := fileMapping.FindStringSubmatch(mapping)
		if head == nil {
			continue
		}
		var from, to uintptr
		if _, err := fmt.Sscanf(head[1], "%x-%x", &from, &to); err != nil {
			return err
		}
		if errno := fn(from, to-from, head[2] == "-" && unmodified.MatchString(mapping)); errno != 0 {
			return errno
		}
	}
	return nil
}

// The parts of an entry of smaps: see proc_pid_smaps(5).
var (
	fileMapping = regexp.MustCompile(`(?m)^([0-9a-f]+-[0-9a-f]+) r(.).* /`)
	unmodified  = regexp.MustCompile(`(?s)\nAnonymous: +0 kB.*\nSwap: +0 kB`)
)
