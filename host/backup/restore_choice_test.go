package backup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

func TestChoiceOfBackupsForACluster(t *testing.T) {
	taken := func(seconds ...int64) (of []store.Entry) {
		for _, at := range seconds {
			of = append(of, store.Entry{ID: block.NewUUID(), Taken: time.Unix(at, 0), Manifest: &store.Manifest{}})
		}
		return of
	}
	c := &clusterRestore{out: &Rebuilt{}, backups: map[string][]store.Entry{
		"data": taken(1, 2, 3), "log": taken(1, 2), "alone": taken(1, 5), "removed": taken(1),
		"damaged": append(taken(1), store.Entry{Err: block.Errorf(block.Corrupt, "damaged")})}}
	got := ""
	for _, v := range c.choose([]*api.DescribedVolume{{Id: "data", Group: "db"},
		{Id: "log", Group: "db", Present: true},
		{Id: "alone"}, {Id: "damaged"}, {Id: "never"}}) {
		got += fmt.Sprint(v.Id, v.backup.Taken.Unix())
	}
	if got != "data2alone5" || len(c.failed) != 1 || len(c.out.Missing) != 4 {
		t.Errorf("chose %s; failed: %v; missing: %q", got, c.failed, c.out.Missing)
	}
}

func TestLastDescriptionCounts(t *testing.T) {
	dir, now, cluster := t.TempDir(), time.Unix(1<<30, 0), block.ClusterID{1}
	s, err := store.Open("file://"+dir, func() time.Time { return now })
	describe := func(text string) {
		now = now.Add(-time.Hour) // a wrong clock
		if err := errors.Join(err, s.Describe(t.Context(), cluster, func(secrets bool) ([]byte, error) {
			return fmt.Append(nil, text, secrets), nil
		})); err != nil {
			t.Fatal(err)
		}
	}
	read := func() (string, error) {
		c := &clusterRestore{knownBackups: &knownBackups{store: s}, out: &Rebuilt{}, req: &api.RebuildClusterRequest{}}
		_, err := c.readDescription(t.Context(), cluster, time.Unix(1<<40, 0))
		return string(c.req.Packed), err
	}
	for _, text := range []string{"old ", "new ", "new "} {
		describe(text)
	}
	files, _ := filepath.Glob(dir + "/clusters/*/*")
	if got, err := read(); got != "new false" || len(files) != 2 {
		t.Fatalf("%q, %v, of %v", got, err, files)
	}
	if err := os.Truncate(files[1], 20); err != nil {
		t.Fatal(err)
	}
	if got, err := read(); !errors.Is(err, block.Corrupt) {
		t.Errorf("after damage: %q, %v", got, err)
	}
	describe("new ")
	if got, err := read(); got != "new false" {
		t.Errorf("after the next backup: %q, %v", got, err)
	}
}
