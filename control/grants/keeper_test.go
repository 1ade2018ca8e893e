package grants

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// world is a catalog in virtual time.
type world struct {
	*testing.T
	mem *meta.Mem
}

func inWorld(t *testing.T, test func(world)) {
	synctest.Test(t, func(t *testing.T) { test(world{t, meta.NewMem(clock.System{})}) })
}

func (w world) ok(err error) {
	if w.Helper(); err != nil {
		w.Fatal(err)
	}
}

func (w world) start(s meta.Store, dir string) (k *Keeper, stop func()) {
	k = New(slog.New(slog.DiscardHandler), func(authz.Event) {})
	stop = k.Start(s, block.ClusterID{1}, func() []string { return []string{dir} })
	w.Cleanup(stop)
	return k, stop
}

// admits checks who may write, five seconds from now.
func (w world) admits(k *Keeper, want string) {
	w.Helper()
	time.Sleep(5 * time.Second)
	got := ""
	for _, name := range []string{"a", "b", "c"} {
		if k.Guard().Allows(authz.Principal{Names: []string{name}}, authz.Write, authz.Volume{}) {
			got += name
		}
	}
	if got != want {
		w.Fatalf("%q may write, want %q", got, want)
	}
}

func use(who string) meta.AccessEntry {
	return meta.GrantEntry(authz.Grant{Who: who, Role: authz.User, Pattern: authz.All})
}

var enforce = meta.ModeEntry(authz.Enforce)

func TestFollowsWithoutWatchAndKeepsWhenCutOff(t *testing.T) {
	inWorld(t, func(w world) {
		far := w.mem.Client()
		far.SetDeaf(true)
		here, _ := w.start(w.mem.Client(), w.TempDir())
		dir := w.TempDir()
		there, stop := w.start(far, dir)
		w.admits(there, "abc")
		w.ok(here.Put(w.Context(), enforce, use("a"), use("b")))
		w.admits(there, "ab")
		far.SetCut(true)
		w.ok(here.Put(w.Context(), meta.RevokedEntry("a")))
		w.admits(there, "ab")
		stop()
		there, _ = w.start(far, dir)
		w.admits(there, "ab")
		far.SetCut(false)
		w.ok(there.Put(w.Context(), use("a")))
		w.admits(there, "b")
	})
}

func TestRepairsRestoredAndLostCatalog(t *testing.T) {
	inWorld(t, func(w world) {
		dir, empty := w.TempDir(), w.mem.Backup()
		k, stop := w.start(w.mem.Client(), dir)
		w.ok(k.Put(w.Context(), use("a"), use("b")))
		old := w.mem.Backup()
		w.ok(k.Put(w.Context(), enforce, use("a").Removal(), meta.RevokedEntry("b"), use("c")))
		for _, backup := range []meta.MemBackup{old, empty} {
			for _, restart := range []bool{false, true} {
				if restart {
					stop()
				}
				if w.mem.Restore(backup); restart {
					k, stop = w.start(w.mem.Client(), dir)
				}
				w.admits(k, "c")
				fresh, end := w.start(w.mem.Client(), w.TempDir())
				w.admits(fresh, "c")
				end()
			}
		}
	})
}

func TestUnwritableAndDamagedCopy(t *testing.T) {
	inWorld(t, func(w world) {
		dir, empty := filepath.Join(w.TempDir(), "later"), w.mem.Backup()
		k, stop := w.start(w.mem.Client(), dir)
		w.ok(k.Put(w.Context(), enforce, use("a")))
		w.ok(os.Mkdir(dir, 0o700))
		w.admits(k, "a")
		stop()
		w.ok(os.Truncate(filepath.Join(dir, k.copy.name), 100))
		w.mem.Restore(empty)
		k, _ = w.start(w.mem.Client(), dir)
		w.admits(k, "")
		w.ok(k.Put(w.Context(), use("b")))
		w.admits(k, "b")
		w.ok(k.Put(w.Context(), meta.ModeEntry(authz.Open)))
		w.admits(k, "abc")
	})
}

func TestLeavesAnotherClustersCatalogAlone(t *testing.T) {
	inWorld(t, func(w world) {
		s := w.mem.Client()
		_, err := meta.InitCluster(w.Context(), s, block.ClusterID{2})
		w.ok(err)
		k, _ := w.start(s, w.TempDir())
		if k.Put(w.Context(), enforce) == nil || k.Sync(w.Context()) == nil {
			w.Error("no error")
		}
	})
}

func TestConcurrentChangesAllCount(t *testing.T) {
	inWorld(t, func(w world) {
		var running sync.WaitGroup
		for i := range 4 {
			k, _ := w.start(w.mem.Client(), w.TempDir())
			for j := range 8 {
				running.Go(func() {
					if err := k.Put(w.Context(), use(fmt.Sprint(i, "-", j))); err != nil {
						w.Error(err)
					}
				})
			}
		}
		running.Wait()
		var stored meta.StoredAccess
		if w.ok(stored.Refresh(w.Context(), w.mem.Client())); len(stored.Rules().Grants) != 32 {
			w.Error(stored.Rules())
		}
	})
}
