//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"net"
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// TestDoctor examines a machine before Firn runs there, and a cluster.
func TestDoctor(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	dir, nobody := t.TempDir(), process.Addr(t)
	// examine returns the states of one check.
	examine := func(exit int, check string, args ...string) (states string) {
		t.Helper()
		r := process.Try(t, "env", append([]string{"FIRN_API=" + nobody, process.Firn, "doctor", "--json"}, args...)...)
		var v struct {
			Healthy  bool `json:"healthy"`
			Findings []struct{ Check, State, What, Remedy string }
		}
		if err := json.Unmarshal([]byte(r.Stdout), &v); err != nil || r.Exit != exit || v.Healthy != (exit == 0) {
			t.Fatalf("doctor %v: exit %d, %v\n%s%s", args, r.Exit, err, r.Stdout, r.Stderr)
		}
		for _, f := range v.Findings {
			if f.Check == check {
				states += f.State + " "
			}
		}
		return states
	}
	free := []string{"--disk", filepath.Join(dir, "new") + "=1T", "--http", "", "--nbd"}
	if got := examine(1, "port", append(free, taken.Addr().String())...); got[:5] != "fail " {
		t.Errorf("a taken port: %s", got)
	}
	etcd, url := process.Etcd(t, filepath.Join(dir, "etcd"))
	if got := examine(0, "etcd", "--etcd", url); got != "ok " && got != "warn " { // the installed one may be old
		t.Errorf("etcd: %s", got)
	}
	etcd.Kill()
	if got := examine(1, "etcd", "--etcd", url); got != "fail " {
		t.Errorf("etcd that is away: %s", got)
	}
	s := process.Up(t, filepath.Join(dir, "data"), "--volume", "vm=1G")
	if got := examine(0, "gateway", "--api", s.API); got != "ok " {
		t.Errorf("a healthy cluster: %s", got)
	}
	if got := examine(0, "version", "--api", s.API); got != "ok " {
		t.Errorf("versions of one build: %s", got)
	}
	s.Kill()
	if got := examine(1, "gateway", "--api", s.API); got != "fail " {
		t.Errorf("a gateway that is away: %s", got)
	}
}
