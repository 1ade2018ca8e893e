//go:build suites

package kubelab

import (
	"crypto/rand"
	"encoding/json"
	"os"
	"regexp"
	"strings"
	"testing"
)

// TestClaimFromBackup brings two deleted claims back with the manual's PersistentVolume.
func TestClaimFromBackup(t *testing.T) {
	page, err := os.ReadFile(top + "/docs/reference/kubernetes-classes.md")
	example := string(regexp.MustCompile("apiVersion: v1\nkind: PersistentVolume\n[^`]*").Find(page))
	if example == "" {
		t.Fatalf("the manual has no PersistentVolume: %v", err)
	}
	emptyNodes(t)
	install(t, chart, ownServers)
	apply(t, `{apiVersion: v1, kind: Secret, metadata: {name: firn-key, namespace: kube-system},
		stringData: {key: `+rand.Text()+rand.Text()+`}}`)
	apply(t, classWith("luks", `encrypted: "true", csi.storage.k8s.io/node-stage-secret-name: firn-key,
		csi.storage.k8s.io/node-stage-secret-namespace: kube-system`))
	ns := namespace(t)
	ns.claim(claim{name: "plain"})
	ns.claim(claim{name: "luks", class: "luks"})
	app := pod{name: "app", on: guests[0], claims: []string{"plain", "luks"}}
	ns.pod(app)
	ns.ready(app.name)
	const sums, store = "md5sum /plain/file /luks/file", "file:///tmp/backups"
	want := ns.exec(app.name, "head -c 1000000 /dev/urandom | tee /plain/file > /luks/file; sync; "+sums)
	ns.remove("pod/app")
	inServerPod(t, "mkdir", "/tmp/backups")

	for _, name := range app.claims {
		original, restored := ns.bound(name), "pvc-restored-"+name
		inServerPod(t, "firn", "backup", original, store)
		ns.remove("pvc/" + name)
		inServerPod(t, "firn", "restore", store, original, "--name", restored)
		var v struct{ ID string }
		if err := json.Unmarshal([]byte(inServerPod(t, "firn", "volume", "show", restored, "--json")), &v); err != nil {
			t.Fatal(err)
		}
		edits := []string{"pvc-restored", restored, "restored", name, "default", ns.name, "UUID", v.ID, "20Gi", "64Mi"}
		if name == "luks" {
			edits = append(edits, "# ", "")
		}
		apply(t, strings.NewReplacer(edits...).Replace(example))
		t.Cleanup(func() { ns.remove("--ignore-not-found", "pod/app", "pvc/"+name) }) // before its PersistentVolume
		ns.claim(claim{name: name, more: "volumeName: " + restored})
	}
	ns.pod(app)
	ns.ready(app.name)
	if got := ns.exec(app.name, sums); got != want {
		t.Errorf("the restored claims have\n%s\nwant\n%s", got, want)
	}
}
