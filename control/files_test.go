package control

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// TestFileServers follows the reports of a file system's servers through a failover and a stop.
func TestFileServers(t *testing.T) {
	now := time.Unix(1e9, 0)
	var notes meta.FilesMeta
	report := func(host, role string, tenure uint64, free int64) bool {
		return notes.Report(meta.FileServer{Addr: host + ":7420", Host: host, Role: role, AttachEpoch: tenure,
			SizeBytes: 1000, FreeBytes: free}, now)
	}
	check := func(roles, problem string) {
		t.Helper()
		f := presentFiles("home.fs", block.VolumeID{1}, notes, now)
		var got, said []string
		for _, s := range f.Servers {
			got = append(got, s.Host+" "+s.Role)
		}
		for _, p := range problemsOf(health.Cluster{FileSystems: []*api.FileSystem{f}}) {
			said = append(said, p.What)
		}
		if text := strings.Join(said, "; "); strings.Join(got, ", ") != roles || !strings.Contains(text, problem) ||
			len(said) != min(len(problem), 1) {
			t.Errorf("want %s and %q, got %q and %q", roles, problem, got, said)
		}
	}
	report("a", "serving", 1, 500)
	check("a serving", "home has a single server")
	report("b", "standby", 0, 0)
	check("a serving, b standby", "")
	if report("a", "serving", 1, 400) {
		t.Error("new figures are written at once")
	}
	if !notes.Report(meta.FileServer{Addr: "a:7420", Host: "a", Role: "serving", AttachEpoch: 1, SizeBytes: 1000,
		FreeBytes: 400, Problem: "xfs_growfs failed"}, now) {
		t.Error("a new problem is not written at once")
	}
	report("b", "serving", 2, 500)
	check("b serving, a gone", "programs wait if b is lost")
	now = now.Add(meta.FileServerSilence + time.Second)
	check("b gone, a gone", "no machine reports")
	report("a", "standby", 0, 0)
	report("b", "serving", 2, 10)
	check("b serving, a standby", "has only 10")
	report("a", "stopped", 0, 0)
	report("b", "stopped", 0, 0)
	now = now.Add(time.Hour)
	check("a stopped, b stopped", "")
	for i := range 3 * meta.MaxFileServers {
		report(fmt.Sprint(i, strings.Repeat("€", 1<<10)), "standby", 0, 0)
	}
	if len(notes.Servers) != meta.MaxFileServers || len(notes.Servers[0].Host) > 512 {
		t.Errorf("%d servers, and a name of %d bytes", len(notes.Servers), len(notes.Servers[0].Host))
	}
}
