package audit

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

func read(t *testing.T, path string) []byte {
	data, err := os.ReadFile(path)
	ok(t, err)
	return data
}

func TestRotation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit")
	f, err := newFile(path, quiet)
	ok(t, err)
	f.maxBytes = 1
	for age := keptFiles + 3; age >= 0; age-- {
		ok(t, f.write(t.Context(), []Entry{{ID: fmt.Sprint(age)}}))
	}
	names, _ := filepath.Glob(path + "*")
	for age, name := range names {
		info, err := os.Stat(name)
		ok(t, err)
		if got := parse(t, read(t, name)); got[0].ID != fmt.Sprint(age) || info.Mode() != 0o600 {
			t.Error(name, got, info.Mode())
		}
	}
	if len(names) != keptFiles+1 {
		t.Error(names)
	}
}

func TestFileThatFailsForAWhile(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "logs")
	path := filepath.Join(dir, "audit")
	for _, bad := range []string{path, filepath.Dir(dir)} {
		if _, err := Open(Config{Log: quiet, File: bad}); !errors.Is(err, block.Invalid) {
			t.Errorf("%s: %v", bad, err)
		}
	}
	const cut = `{"time":`
	ok(t, errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(path, []byte(cut), 0o600)))
	synctest.Test(t, func(t *testing.T) {
		store := newStore()
		l, _ := start(t, store, Config{Log: quiet, File: path})
		ok(t, os.Rename(dir, dir+".away"))
		l.Record(event("ann", "api", "v", authz.Done))
		time.Sleep(window)
		if len(stored(t, store, Change)) != 1 {
			t.Error("etcd waits for the file")
		}
		ok(t, os.Rename(dir+".away", dir))
		time.Sleep(window)
		if got := parse(t, []byte(strings.TrimPrefix(string(read(t, path)), cut+"\n"))); len(got) != 1 {
			t.Error(got)
		}
	})
}
