package backup

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	store "firn.io/firn/tier/backup"
)

// TestSameStore: the spellings of a URL are one store, and nothing else is.
func TestSameStore(t *testing.T) {
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "link")
	if err := os.Symlink(dir, link); err != nil {
		t.Fatal(err)
	}
	stores := [][]string{
		{"file://" + dir, "file://" + dir + "/./", "file://" + link},
		{"file://" + dir + "/sub"},
		{"s3://bucket/a?endpoint=https://s3.example", "s3://bucket/a/?region=eu&endpoint=https://S3.example:443/"},
		{"s3://bucket/b?endpoint=https://s3.example"},
		{"s3://bucket/a?endpoint=https://s3.example:9000"},
		{"s3://bucket/a?endpoint=https://s3.amazonaws.com", "s3://bucket/a?endpoint=https://s3.eu-west-1.amazonaws.com"},
	}
	of := map[string]int{}
	for i, spellings := range stores {
		for _, address := range spellings {
			s, err := store.Open(address, time.Now) // it does not connect
			if err != nil {
				t.Fatal(err)
			}
			of[s.String()] = i
		}
	}
	for a, i := range of {
		for b, k := range of {
			if sameStore(a, b) != (i == k) {
				t.Errorf("%s and %s are one store: %v", a, b, i != k)
			}
		}
	}
}
