package doctor

import (
	"strings"
	"testing"

	"firn.io/firn/server"
)

func TestIOFollowsTheSwitches(t *testing.T) {
	p := &checkSubject{Config: Config{IO: server.DiskIO{NoRing: true, NoFUA: true}}}
	if found := checkIO(t.Context(), p); len(found) != 1 || !strings.Contains(found[0].What, "--no-io-uring") {
		t.Errorf("without disks: %v", found)
	}
	p.dirs = []string{t.TempDir()}
	found := checkIO(t.Context(), p)
	if !strings.Contains(found[0].What, "--no-io-uring") || !strings.Contains(found[1].What, "a write and a sync") {
		t.Errorf("found %v", found)
	}
}
