//go:build suites

package kubelab

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// testInUse has the cases that need only a running pod on each guest.
func (c *enrolled) testInUse(t *testing.T) {
	c.firn(t, "store", "add", "offsite", "file://"+t.TempDir())
	c.firn(t, "access", "grant", "csi", "backup", "offsite.store")
	apply(t, classWith("saved", `backup-policy: "offsite every=1min keep=24h"`))
	ns := namespace(t)
	ns.claim(claim{name: "data"})
	ns.claim(claim{name: "files", class: "shared", mode: "ReadWriteMany"})
	ns.claim(claim{name: "saved", class: "saved", block: true})
	ns.claim(claim{name: "first", block: true})
	ns.claim(claim{name: "second", block: true})
	ns.pod(pod{name: "a", on: guests[1], claims: []string{"data", "files", "saved"}})
	ns.pod(pod{name: "b", on: guests[0], claims: []string{"files", "first", "second"}})
	ns.ready("a", "b")
	data := ns.bound("data")
	ns.exec("a", "echo 4711 | dd of=/dev/saved conv=fsync")

	t.Run("Roles", func(t *testing.T) {
		c.awaitGrant(t, data, guests[1])
		for client, args := range map[string][]string{
			guests[1].name: {"volume", "resize", data, "1G"},
			"csi":          {"volume", "create", "other", "16M"},
		} {
			if r := c.as(t, client, args...); !strings.Contains(r.Stderr, "lacks the role") {
				t.Errorf("%s is not refused firn %v: %+v", client, args, r)
			}
		}
	})

	t.Run("ReadWriteMany", func(t *testing.T) {
		ns := ns.in(t)
		ns.exec("a", "echo from a > /files/letter")
		ns.exec("b", "echo from b >> /files/letter")
		if got := ns.exec("a", "cat /files/letter"); got != "from a\nfrom b" {
			t.Errorf("the shared file has %q", got)
		}
	})

	t.Run("GroupSnapshot", func(t *testing.T) { c.testGroupSnapshot(t, ns.in(t)) })

	// The driver stays away until writes have gone on without it, so no time limit is needed.
	t.Run("DriverRestarts", func(t *testing.T) {
		w := ns.in(t).writer("a", "/data", "/files")
		require := func(label string) {
			kubectl(t, "-n", system, "patch", "daemonset/firn-csi-node", "-p",
				`{"spec": {"template": {"spec": {"nodeSelector": {"lab/absent": `+label+`}}}}}`)
		}
		require(`"true"`)
		t.Cleanup(func() { require("null") })
		until(t, "the driver's pods to end", func() bool {
			return kubectl(t, "-n", system, "get", "pods", "-l", "app=firn-csi-node", "-o", "name") == ""
		})
		w.advance()
		require("null")
		awaitRollout(t)
		w.advance()
		_, longest := w.stop()
		process.Measured(t, "restart of the driver, with TLS and shared files: longest round of writes %v", longest)
	})

	t.Run("BackupPolicy", func(t *testing.T) {
		saved := ns.in(t).bound("saved")
		until(t, "a backup with what the pod wrote", func() bool {
			file := t.TempDir() + "/restored"
			return c.as(t, "operator", "restore", "offsite", saved, "--to", file).Exit == 0 && numberIn(t, file) == 4711
		})
	})

	t.Run("GatewayDies", func(t *testing.T) {
		w := ns.in(t).writer("a", "/data", "/files")
		name := c.volume(t, data).Gateway
		if c.servers[name] == nil {
			t.Fatalf("the volume is attached to %q, which is none of the servers", name)
		}
		c.servers[name].Kill()
		t.Cleanup(func() { c.servers[name] = c.servers[name].Again() })
		w.advance()
		_, longest := w.stop()
		process.Measured(t, "death of a volume's gateway: longest round of writes %v", longest)
		ns.in(t).kubectl("patch", "pvc/data", "-p", `{"spec": {"resources": {"requests": {"storage": "128Mi"}}}}`)
		ns.in(t).await("pv/"+data, "{.spec.capacity.storage}", "128Mi")
	})
}

// testGroupSnapshot lets a pod write each number to the first claim, and then to the second. At any instant, the
// first has the same number as the second, or the next one.
func (c *enrolled) testGroupSnapshot(t *testing.T, ns *space) {
	ns.exec("b", `touch /tmp/count; i=0; while [ -e /tmp/count ]; do
		i=$((i+1)); for d in first second; do echo $i | dd of=/dev/$d conv=fsync; done; touch /tmp/counted
	done < /dev/null > /dev/null 2>&1 &
	until [ -e /tmp/counted ]; do sleep 1; done`)
	ns.kubectl("label", "pvc/first", "pvc/second", "app=shop")
	ns.apply(`
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshot
metadata: {name: shop}
spec:
  volumeGroupSnapshotClassName: firn
  source: {selector: {matchLabels: {app: shop}}}
`)
	ns.await("volumegroupsnapshot/shop", "{.status.readyToUse}", "true")
	ns.exec("b", "rm /tmp/count")

	restored := func(origin string) int {
		snapshot := ns.get("volumesnapshots", `{.items[?(@.spec.source.persistentVolumeClaimName=="`+origin+`")].metadata.name}`)
		ns.claim(claim{name: origin + "-copy", block: true,
			more: "dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: " + snapshot + "}"})
		// A backup reads the copy sooner than a pod would.
		volume, store, file := ns.bound(origin+"-copy"), "file://"+t.TempDir(), t.TempDir()+"/copy"
		c.firn(t, "backup", volume, store)
		c.firn(t, "restore", store, volume, "--to", file)
		return numberIn(t, file)
	}
	if first, second := restored("first"), restored("second"); second == 0 || first < second || first > second+1 {
		t.Errorf("the snapshots have the numbers %d and %d, which the claims never had together", first, second)
	}
	ns.remove("volumegroupsnapshot/shop")
	ns.await("volumesnapshots", "{.items[*].metadata.name}", "")
}

// numberIn returns the number on the first line of a disk image, or 0.
func numberIn(t *testing.T, image string) (n int) {
	t.Helper()
	f, err := os.Open(image)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := fmt.Fscanf(f, "%d\n", &n); err != nil {
		return 0
	}
	return n
}
