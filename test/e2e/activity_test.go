//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"testing"

	"firn.io/firn/test/process"
)

// TestActivity checks that every gateway reports what clients do at all gateways, and that
// Prometheus finds nothing wrong with the metrics of gateways and nodes.
func TestActivity(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, dir+"/etcd")
	node := process.Node(t, etcd, 1, "--disk", dir+"/node=20G")
	gw1, gw2 := process.Gateway(t, etcd, dir, "gw1", "--iscsi", process.Addr(t)), process.Gateway(t, etcd, dir, "gw2")
	gw1.Command("volume", "create", "v", "64M")
	type volume struct {
		Name, Gateway string
		Writes        float64  `json:"writes_per_second"`
		Wait          *float64 `json:"write_p50_seconds"`
	}
	var top struct{ Volumes []volume }
	process.Until(t, "gw2 to tell what a client writes at gw1", func() bool {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write 0 4k", "-c", "read 0 4k", "-c", "flush",
			"-c", "discard 0 64k", gw1.URI("v"))
		if err := json.Unmarshal([]byte(gw2.Command("top", "--json")), &top); err != nil {
			t.Fatal(err)
		}
		return len(top.Volumes) == 1 && top.Volumes[0].Writes > 0
	})
	if v := top.Volumes[0]; v.Name != "v" || v.Gateway != "gw1" || v.Wait == nil || *v.Wait <= 0 {
		t.Errorf("%+v", v)
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write 0 4k", "iscsi://"+gw1.ISCSI+"/"+iqn+"v/0")
	for name, role := range map[string]*process.Role{"gateway": gw1, "node": node} {
		metrics := dir + "/" + name + ".metrics"
		if err := os.WriteFile(metrics, []byte(page(t, role, "/metrics")), 0o600); err != nil {
			t.Fatal(err)
		}
		process.Run(t, "sh", "-c", `promtool check metrics < "$1"`, "sh", metrics)
	}
	for _, of := range []string{`operation="flush",protocol="nbd"`, `operation="write",protocol="iscsi"`} {
		if metric(t, gw1, `firn_volume_request_seconds_count{`+of+`,volume="v"}`) == 0 {
			t.Errorf("no request has %s", of)
		}
	}
}
