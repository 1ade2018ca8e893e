package etcd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// TestEtcdThatStops checks that failed is called when the embedded etcd stops by itself, but not
// when it is closed.
func TestEtcdThatStops(t *testing.T) {
	t.Parallel()
	for _, asked := range []bool{true, false} {
		told := make(chan error, 1)
		e, err := Open(t.Context(), Config{Dir: t.TempDir(), Log: slog.New(slog.DiscardHandler),
			Failed: func(err error) { told <- err }})
		if err != nil {
			t.Fatal(err)
		}
		if !asked {
			e.etcd.Server.Stop()
			if err := <-told; !errors.Is(err, block.Unavailable) || !strings.Contains(err.Error(), "etcd.log") {
				t.Errorf("told %v", err)
			}
		}
		e.Close()
		select {
		case err := <-told:
			t.Errorf("told of an end that was asked for: %v", err)
		default:
		}
	}
}

// TestEtcdThatIsFull writes one key until the embedded etcd has used up its quota. Etcd must accept
// changes again by itself: at once if it is restarted, and otherwise after a while.
func TestEtcdThatIsFull(t *testing.T) {
	t.Parallel()
	const quota = 16 << 20
	ctx, dir := t.Context(), t.TempDir()
	open := func() *Server {
		e, err := Open(ctx, Config{Dir: dir, QuotaBytes: quota, Log: slog.New(slog.DiscardHandler),
			Failed: func(err error) { t.Error(err) }})
		if err != nil {
			t.Fatal(err)
		}
		return e
	}
	put := func(e *Server) error {
		_, err := e.store.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put("/large", make([]byte, 1<<20), 0)}})
		return err
	}
	fill := func(e *Server) {
		t.Helper()
		for range 40 * quota >> 20 { // while writes are slow, room is made in time
			if err := put(e); err != nil {
				if !errors.Is(err, block.NoSpace) || strings.Contains(err.Error(), "etcdctl") {
					t.Fatal(err)
				}
				return
			}
			// The quota counts only commits. A file far beyond it is mapped anew, which waits for open reads.
			e.etcd.Server.Backend().ForceCommit()
		}
		t.Fatal("etcd never used up its quota")
	}
	e := open()
	fill(e)
	e.Close()
	e = open()
	defer e.Close()
	if err := put(e); err != nil {
		t.Errorf("after a restart: %v", err)
	}
	fill(e)
	if err := daemon.AwaitReady(ctx, func(context.Context) error { return put(e) }); err != nil {
		t.Error(err)
	}

	// An open read hides what the compaction frees.
	e.end()
	e.running.Wait()
	fill(e)
	db := e.etcd.Server.Backend()
	endRead := sync.OnceFunc(db.ConcurrentReadTx().RUnlock)
	defer endRead()
	guard := etcdSpaceGuard{etcd: e}
	_, err := e.store.FreeUpSpace(ctx, guard.overQuota(), func() error { endRead(); return db.Defrag() })
	if err := errors.Join(err, put(e)); err != nil {
		t.Errorf("beside a read: %v", err)
	}
}

// TestCheckDatabase damages a database of etcd, and expects an error without a fault.
func TestCheckDatabase(t *testing.T) {
	t.Parallel()
	name := filepath.Join(t.TempDir(), "db")
	db, err := bbolt.Open(name, 0o600, &bbolt.Options{NoFreelistSync: true})
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		bucket, err := tx.CreateBucket([]byte("key"))
		for i := 0; i < 1000 && err == nil; i++ {
			err = bucket.Put([]byte{byte(i >> 8), byte(i)}, make([]byte, 100))
		}
		return err
	})
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}
	whole, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	const page = 4096
	zeroed := func(from, to int) []byte {
		return append(append(append([]byte{}, whole[:from]...), make([]byte, to-from)...), whole[to:]...)
	}
	for what, c := range map[string]struct {
		content []byte
		damaged bool
	}{
		"whole":               {whole, false},
		"empty":               {nil, false}, // etcd creates it again
		"cut off":             {whole[:8*page], true},
		"cut off in its head": {whole[:page+100], true},
		"without a head":      {zeroed(0, 2*page), true},
		"with a hole":         {zeroed(2*page, len(whole)), true},
	} {
		if err := os.WriteFile(name, c.content, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := checkDatabase(name); errors.Is(err, block.Corrupt) != c.damaged || (err != nil) != c.damaged {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// TestMemberThatEndedTheProcess: its next start reports damage, so that it is made anew, unless only room was missing.
func TestMemberThatEndedTheProcess(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), Log: slog.New(slog.DiscardHandler), Peers: &Peers{}}
	if err := os.Mkdir(filepath.Dir(cfg.fatalFile()), 0o700); err != nil {
		t.Fatal(err)
	}
	last := lastWords{cfg.Log, cfg.fatalFile(), time.Now()}
	if fmt.Fprint(last, "failed to save: no space left on device"); !daemon.Missing(cfg.fatalFile()) {
		t.Error("a full disk counts as damage")
	}
	fmt.Fprint(last, "failed to recover")
	if _, err := Start(cfg); !errors.Is(err, block.Corrupt) || !strings.Contains(err.Error(), "failed to recover") {
		t.Error(err)
	}
}
