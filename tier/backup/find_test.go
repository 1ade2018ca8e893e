package backup

import (
	"strings"
	"testing"
	"time"
)

func TestAmbiguousTellsVolumesApart(t *testing.T) {
	b, _, m := noisyBackup(t, 4096)
	last := time.Date(2026, 12, 24, 3, 0, 5, 0, time.Local)
	of := []Entry{{Volume: m.Volume, Manifest: m}, {Volume: m.Volume, Manifest: m, Date: last}}
	want := m.Volume.String() + " (2026-12-24 03:00:05, cluster " + m.Cluster.String()[:8] + ")"
	if err := b.Ambiguous("db", [][]Entry{of, of[:1]}); !strings.Contains(err.Error(), want) {
		t.Errorf("%v; want %s", err, want)
	}
}
