package etcd

import (
	"bytes"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
)

func TestCopySeedsANewEtcd(t *testing.T) {
	t.Parallel()
	ctx, dir, log := t.Context(), t.TempDir()+"/new", slog.New(slog.DiscardHandler)
	want := Copy{Keys: map[string][]byte{}}
	for i := range 300 { // more keys and bytes than one transaction takes
		want.Keys[fmt.Sprint("/", i)] = bytes.Repeat([]byte{byte(i)}, 100*i)
	}
	if err := want.Seed(ctx, dir, log); err != nil {
		t.Fatal(err)
	}
	e, err := Open(ctx, Config{Dir: dir, Log: log, Failed: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	lease, _ := e.store.Grant(ctx, time.Hour)
	if _, err := e.store.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put("/leased", nil, lease)}}); err != nil {
		t.Fatal(err)
	}
	if got, err := e.Copy(ctx); !maps.EqualFunc(got.Keys, want.Keys, bytes.Equal) {
		t.Errorf("%d keys, %v", len(got.Keys), err)
	}
}

func TestDamagedCopyIsRefused(t *testing.T) {
	path, want := t.TempDir()+"/copy", Copy{Format: copyFormat, Revision: 7, Keys: map[string][]byte{"/a": {1, 2}}}
	if err := want.Save(path); err != nil {
		t.Fatal(err)
	}
	if got, err := LoadCopy(path); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatal(got, err)
	}
	whole, _ := os.ReadFile(path)
	for i := range whole {
		flipped := bytes.Clone(whole)
		flipped[i] ^= 4
		for _, text := range [][]byte{whole[:i], flipped} {
			if err := os.WriteFile(path, text, 0o600); err != nil {
				t.Fatal(err)
			}
			if got, err := LoadCopy(path); err == nil && fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("damage at byte %d gives %v", i, got)
			}
		}
	}
}
