package daemon

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// TestEachPartHasItsTime checks that parts that hang take no time from the parts closed after them,
// and that Close returns.
func TestEachPartHasItsTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		parts := Stack{Log: slog.New(slog.NewTextHandler(&log, nil))}
		hang := func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
		closed := 0
		well := func(ctx context.Context) error {
			closed++
			deadline, ok := ctx.Deadline()
			if left := time.Until(deadline); !ok || ctx.Err() != nil || left < leastPartTime || left > partTime {
				t.Errorf("part %d is given %v: %v", closed, left, ctx.Err())
			}
			return nil
		}
		for range 8 {
			parts.Push("well", well)
			parts.Push("hangs", hang)
		}
		parts.Push("clients", func(ctx context.Context) error { return StopClients(ctx, parts.Log, "NBD", hang) })
		begin := time.Now()
		if err := parts.Close(); err == nil {
			t.Error("parts that hang are no failure")
		}
		if took := time.Since(begin); closed != 8 || took > stopTime+8*leastPartTime {
			t.Errorf("%d parts were closed, in %v", closed, took)
		}
		synctest.Wait()
		if n := strings.Count(log.String(), "part=hangs wait="); n < 2 ||
			strings.Contains(log.String(), "part=well wait=") || !strings.Contains(log.String(), "part=clients wait=") {
			t.Errorf("the log tells %d times what is waited for:\n%s", n, log.String())
		}
		parts.Push("clients", func(ctx context.Context) error { return StopClients(ctx, parts.Log, "NBD", hang) })
		if err := parts.Close(); err != nil {
			t.Errorf("clients that were cut off: %v", err)
		}
	})
}

// TestFolderWithoutPID checks that the lock protects a folder, and not the file with the process
// id.
func TestFolderWithoutPID(t *testing.T) {
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, pidName), 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := lockDir(t.Context(), slog.New(slog.DiscardHandler), vfs.NewOS(), dir)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if _, err := lockDir(t.Context(), slog.New(slog.DiscardHandler), vfs.NewOS(), dir); err == nil ||
		block.KindOf(err) != block.Busy {
		t.Errorf("the folder was locked twice: %v", err)
	}
}

// TestFolderForgetsItsProcess checks that the file with the process id is removed when the process
// ends. Otherwise somebody could kill another process that has the same id by then.
func TestFolderForgetsItsProcess(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	parts := Stack{Log: slog.New(slog.DiscardHandler)}
	if err := TakeDir(t.Context(), dir, &parts); err != nil {
		t.Fatal(err)
	}
	if Missing(filepath.Join(dir, pidName)) {
		t.Error("the folder does not name its process")
	}
	if err := parts.Close(); err != nil {
		t.Fatal(err)
	}
	if !Missing(filepath.Join(dir, pidName)) {
		t.Error("the folder names a process that has ended")
	}
}
