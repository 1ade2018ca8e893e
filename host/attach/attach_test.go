package attach

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/nbd/attach"
)

// TestAttachTLSFlags checks that contradictory flags are refused, and that the background process
// gets absolute paths.
func TestAttachTLSFlags(t *testing.T) {
	for name, files := range map[string]certs.Files{
		"no authority":        {Cert: "c.pem", Key: "k.pem"},
		"no key":              {Cert: "c.pem", CA: "ca.pem"},
		"no certificate":      {Key: "k.pem", CA: "ca.pem"},
		"authority missing":   {CA: t.TempDir() + "/ca.pem"},
		"certificate missing": {CA: t.TempDir() + "/ca.pem", Cert: "c.pem", Key: "k.pem"},
	} {
		f := Options{TLS: files}
		if _, err := f.config("vol"); block.KindOf(err) != block.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}
	f := Options{}
	if cfg, err := f.config("vol"); err != nil || cfg.TLS != nil {
		t.Errorf("without TLS: %+v, %v", cfg, err)
	}
	f = Options{TLS: certs.Files{CA: "ca.pem"}}
	if _, err := f.config("vol"); err == nil {
		t.Error("no such file, and no error")
	}
	a := &deviceAttachment{log: slog.New(slog.DiscardHandler), cfg: attach.Config{Export: "vol"}, options: f}
	args := a.arguments()
	if at := slices.Index(args, "--tls-ca"); at < 0 || !filepath.IsAbs(args[at+1]) ||
		filepath.Base(args[at+1]) != "ca.pem" {
		t.Errorf("arguments %v", args)
	}
}

// TestAttachPaths checks that the background process finds sockets and its files, whatever their
// names and wherever the command was started.
func TestAttachPaths(t *testing.T) {
	var f Options
	f.Gateways, f.RunDir = []string{"unix:my run/nbd,1", "gw1:10809"}, "my run"
	if _, err := f.config("vol"); err != nil {
		t.Fatal(err)
	}
	a := &deviceAttachment{log: slog.New(slog.DiscardHandler), cfg: attach.Config{Export: "vol"}, options: f}
	here, err := filepath.Abs("my run")
	if err != nil {
		t.Fatal(err)
	}
	line := strings.Join(a.arguments(), "\n")
	for _, want := range []string{"--gateway\n\"unix:" + here + "/nbd,1\"\n--gateway\ngw1:10809\n",
		"--run-dir\n" + here + "\n"} {
		if !strings.Contains(line, want) {
			t.Errorf("%q lacks %q", line, want)
		}
	}
	f.Gateways = []string{"unix:/" + strings.Repeat("x", 107)}
	if _, err := f.config("vol"); err == nil || !strings.Contains(err.Error(), "at most 107 bytes") {
		t.Errorf("a long path: %v", err)
	}
}

// TestDropNames checks that a volume's stable path is removed when its device belongs to another
// volume.
func TestDropNames(t *testing.T) {
	dir := t.TempDir()
	for name, device := range map[string]string{"old": "../nbd1", "new": "../nbd1", "other": "../nbd10",
		"old-part1": "../nbd1p1"} {
		if err := os.Symlink(device, filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	if err := dropNames(dir, "/dev/nbd1", "new"); err != nil {
		t.Fatal(err)
	}
	left, err := filepath.Glob(filepath.Join(dir, "*"))
	for i := range left {
		left[i] = filepath.Base(left[i])
	}
	if want := []string{"new", "old-part1", "other"}; err != nil || !slices.Equal(left, want) {
		t.Errorf("left are %v, %v; want %v", left, err, want)
	}
}

// TestLooksDoNotKeep checks that `firn attach ls` and udev do not confuse a process that is about
// to keep a device. They briefly lock the same file, to see whether a process keeps the device.
func TestLooksDoNotKeep(t *testing.T) {
	f := attachFiles{t.TempDir(), "v"}
	var over atomic.Bool
	var looks sync.WaitGroup
	for range 2 {
		looks.Go(func() {
			for !over.Load() {
				if _, err := f.kept(); err != nil {
					t.Error(err)
				}
			}
		})
	}
	for range 500 {
		lock, err := f.lock()
		if err != nil {
			t.Error(err)
			break
		}
		if kept, err := f.kept(); !kept || err != nil {
			t.Errorf("kept, and seen as %v, %v", kept, err)
		}
		if _, err := f.lock(); !isKind(err, block.Busy) {
			t.Errorf("locked twice: %v", err)
		}
		lock.Close()
	}
	over.Store(true)
	looks.Wait()
}

func TestWaitKeepsTheRefusal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refusal := block.Errorf(block.Unavailable, "another host has the volume")
		err := retryUnavailable(t.Context(), time.Minute, func(ctx context.Context) error {
			select {
			case <-time.After(7 * time.Second):
				return refusal
			case <-ctx.Done():
				return os.ErrDeadlineExceeded
			}
		})
		if !errors.Is(err, refusal) {
			t.Errorf("got %v, want %v", err, refusal)
		}
	})
}
