//go:build suites

package kubelab

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// fencingLog is what a gateway logs when it takes a volume from a host that still has it.
const fencingLog = "cut off, as ordered"

// volumeLife has the claims that TestVolumes takes through its steps.
type volumeLife struct {
	firn   *process.Role
	claims []string
	// sums has the checksum of each claim's data.
	sums map[string]string
}

// TestVolumes follows claims of each kind from their creation to their deletion. Each step builds on the
// last, since pods take long to start.
func TestVolumes(t *testing.T) {
	v := &volumeLife{firn: standard(t), claims: []string{"ext4", "xfs", "luks", "raw"}, sums: map[string]string{}}
	apply(t, `{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: xfs}, provisioner: csi.firn.io,
		allowVolumeExpansion: true, parameters: {csi.storage.k8s.io/fstype: xfs}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: luks}, provisioner: csi.firn.io,
		allowVolumeExpansion: true, parameters: {encrypted: "true", csi.storage.k8s.io/node-stage-secret-name: key,
		csi.storage.k8s.io/node-stage-secret-namespace: "${pvc.namespace}"}}
---
{apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: limited}, driverName: csi.firn.io,
		parameters: {quota: 100M}}`)
	ns := namespace(t)
	for _, step := range []struct {
		name string
		run  func(*testing.T, *space)
	}{
		{"bind", v.bind}, {"write", v.write}, {"grow", v.grow}, {"attributes", v.modify},
		{"restart the driver", v.restartDriver}, {"snapshot and clone", v.copy},
		{"move past an agent", v.move}, {"reboot", v.reboot}, {"delete", v.delete},
	} {
		if !t.Run(step.name, func(t *testing.T) { step.run(t, ns.in(t)) }) {
			return
		}
	}
}

func (v *volumeLife) bind(t *testing.T, ns *space) {
	ns.apply(`{apiVersion: v1, kind: Secret, metadata: {name: key},
		stringData: {key: ` + rand.Text() + rand.Text() + `}}`)
	// This one may have to wait until the provisioners have elected a leader.
	ns.claim(claim{name: "ext4"})
	ns.bound("ext4")
	var times []time.Duration
	for _, c := range []claim{{name: "xfs", class: "xfs", size: "300Mi"}, {name: "raw", block: true},
		{name: "luks", class: "luks", mode: "ReadWriteOncePod"}} {
		begin := time.Now()
		ns.claim(c)
		ns.bound(c.name)
		times = append(times, time.Since(begin).Round(10*time.Millisecond))
	}
	process.Measured(t, "from kubectl apply to a bound claim: %v", times)
}

// start runs a pod with all claims, and without root. Raw devices belong to the group disk, which is 6.
func (v *volumeLife) start(ns *space, on *node) {
	ns.pod(pod{name: "app", on: on, claims: v.claims,
		more: "securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000, supplementalGroups: [6]}"})
	ns.ready("app")
}

// each runs a command, which must print one word, with each claim's file or device as $f.
func (v *volumeLife) each(ns *space, command string) map[string]string {
	words := strings.Fields(ns.exec("app", "for c in "+strings.Join(v.claims, " ")+
		"; do f=/dev/$c; [ -b $f ] || f=/$c/data; "+command+"; done"))
	if len(words) != len(v.claims) {
		ns.t.Fatalf("%s printed %q for the claims %q", command, words, v.claims)
	}
	results := map[string]string{}
	for i, c := range v.claims {
		results[c] = words[i]
	}
	return results
}

func (v *volumeLife) verify(t *testing.T, ns *space) {
	t.Helper()
	for c, sum := range v.each(ns, "dd if=$f bs=1M count=1 iflag=direct status=none | md5sum | cut -c-32") {
		if sum != v.sums[c] {
			t.Errorf("%s has the checksum %s, want %s", c, sum, v.sums[c])
		}
	}
}

// large reports whether the pod sees more than mib MiB in each of the claims.
func (v *volumeLife) large(ns *space, mib int, claims ...string) bool {
	sizes := v.each(ns, `if [ -b $f ]; then blockdev --getsize64 $f; else echo $(($(stat -f -c '%b * %S' $f))); fi`)
	return !slices.ContainsFunc(claims, func(c string) bool {
		size, _ := strconv.Atoi(sizes[c])
		return size <= mib<<20
	})
}

func (v *volumeLife) write(t *testing.T, ns *space) {
	v.start(ns, guests[0])
	v.sums = v.each(ns, `dd if=/dev/urandom of=/tmp/data bs=1M count=1 status=none
		dd if=/tmp/data of=$f bs=1M conv=fsync status=none; md5sum </tmp/data | cut -c-32`)
	v.verify(t, ns)
	got := ns.exec("app", `for c in ext4 xfs luks; do
		echo $(grep " /$c " /proc/mounts | sed -E 's|^/dev/([a-z]+)\S* \S+ (\S+).*|\1 \2|') $(stat -c %g /$c/data); done`)
	if want := "nbd ext4 2000\nnbd xfs 2000\nmapper ext4 2000"; got != want {
		t.Errorf("devices, file systems and groups are\n%s\nwant\n%s", got, want)
	}
}

func (v *volumeLife) grow(t *testing.T, ns *space) {
	for _, c := range v.claims {
		ns.kubectl("patch", "pvc", c, "-p", `{"spec": {"resources": {"requests": {"storage": "512Mi"}}}}`)
	}
	for _, c := range v.claims {
		ns.await("pv/"+ns.bound(c), "{.spec.capacity.storage}", "512Mi")
	}
	ns.kubectl("annotate", "pod/app", "grown=yes") // or kubelet looks at the pod only after a minute
	for _, c := range v.claims {
		ns.await("pvc/"+c, "{.status.capacity.storage}", "512Mi")
	}
	if !v.large(ns, 400, v.claims...) {
		t.Errorf("the pod does not see the new sizes:\n%s", ns.exec("app", "df -m; cat /proc/partitions"))
	}
	v.verify(t, ns)
}

func (v *volumeLife) modify(t *testing.T, ns *space) {
	ns.kubectl("patch", "pvc", "raw", "-p", `{"spec": {"volumeAttributesClassName": "limited"}}`)
	ns.await("pvc/raw", "{.status.currentVolumeAttributesClassName}", "limited")
	info := v.firn.Command("volume", "show", ns.bound("raw"), "--json", "--insecure")
	if !strings.Contains(info, strconv.Itoa(100<<20)) {
		t.Errorf("the volume has no quota of 100 MiB:\n%s", info)
	}
}

func (v *volumeLife) restartDriver(t *testing.T, ns *space) {
	w := ns.writer("app", "/ext4", "/luks")
	if kubectl(t, "-n", system, "delete", "pods", "-l", "app=firn-csi-node", "-o", "name", patiently,
		"--field-selector", "spec.nodeName="+guests[0].name) == "" {
		t.Fatal("the node had no pod of the driver")
	}
	awaitRollout(t)
	w.advance()
	rounds, longest := w.stop()
	process.Measured(t, "while the driver's pod was replaced: %d rounds of writes, the longest %v", rounds, longest)
}

// copy makes two claims from one that is in use. The next step reads them.
func (v *volumeLife) copy(t *testing.T, ns *space) {
	ns.apply(`{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: monday},
		spec: {volumeSnapshotClassName: firn, source: {persistentVolumeClaimName: ext4}}}`)
	ns.await("volumesnapshot/monday", "{.status.readyToUse}", "true")
	overwrite := func() string {
		return ns.exec("app", `dd if=/dev/urandom of=/ext4/data bs=1M count=1 conv=fsync status=none
			md5sum </ext4/data | cut -c-32`)
	}
	v.sums["restored"], v.sums["clone"] = v.sums["ext4"], overwrite()
	ns.claim(claim{name: "restored", size: "1Gi",
		more: "dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}"})
	ns.claim(claim{name: "clone", size: "512Mi", more: "dataSource: {kind: PersistentVolumeClaim, name: ext4}"})
	ns.bound("restored")
	ns.bound("clone")
	v.sums["ext4"] = overwrite()
	v.verify(t, ns)
	v.claims = append(v.claims, "restored", "clone")
}

// move takes the pod to the other node, although a pod such as a log collector has copies of its mounts.
func (v *volumeLife) move(t *testing.T, ns *space) {
	ns.apply(fmt.Sprintf(`{apiVersion: v1, kind: Pod, metadata: {name: agent}, spec: {nodeName: %s, hostNetwork: true,
		terminationGracePeriodSeconds: 1, volumes: [{name: host, hostPath: {path: /var/lib}}],
		containers: [{name: main, image: %q, volumeMounts: [{name: host, mountPath: /host, readOnly: true}]}]}}`,
		guests[0].name, busybox))
	ns.ready("agent")
	ns.exec("agent", "grep ^/dev/nbd /proc/mounts")
	ns.remove("pod/app")
	v.start(ns, guests[1])
	v.verify(t, ns)
	if !v.large(ns, 800, "restored") {
		t.Errorf("the file system from the snapshot does not fill its claim:\n%s", ns.exec("app", "df -m"))
	}
	if left := guests[0].volumeTraces(t); left != "" {
		t.Errorf("the old node still has\n%s", left)
	}
	if strings.Contains(v.firn.Stderr.String(), fencingLog) {
		t.Errorf("the gateway has logged %q for a clean move", fencingLog)
	}
}

// volumeTraces lists the node's NBD devices, mappings and loop devices that are in use, and their mounts.
func (n *node) volumeTraces(t *testing.T) string {
	t.Helper()
	return n.run(t, `shopt -s nullglob; echo /sys/block/{nbd*/pid,dm-*,loop*/loop}
		grep -E '^/dev/(nbd|mapper)' /proc/mounts || true`)
}

func (v *volumeLife) reboot(t *testing.T, ns *space) {
	guests[1].reboot(t)
	ns.await("pod/app", "{.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready}", "1 true")
	v.verify(t, ns)
}

// delete removes an origin and its snapshot before the claims that were made from them.
func (v *volumeLife) delete(t *testing.T, ns *space) {
	origin := ns.bound("ext4")
	ns.remove("pod/app", "volumesnapshot/monday", "pvc/ext4")
	ns.await("pv/"+origin, "{.metadata.name}", "")
	if list := v.firn.Command("volume", "ls", "--insecure"); strings.Contains(list, "\n"+origin) {
		t.Errorf("%s is still there:\n%s", origin, list)
	}
	v.claims = []string{"restored", "clone"}
	v.start(ns, guests[1])
	v.verify(t, ns)
}

// TestNodeIsCutOff moves a volume away from a node that still runs, and still tries to write.
func TestNodeIsCutOff(t *testing.T) {
	firn := standard(t)
	ns := namespace(t)
	old, next := guests[0], guests[1]
	ns.claim(claim{name: "data"})
	volume := ns.bound("data")
	ns.pod(pod{name: "old", on: old, claims: []string{"data"}})
	ns.ready("old")
	ns.exec("old", "printf %4096s first | dd of=/data/file conv=fsync")
	attachment := kubectl(t, "get", "volumeattachments", "-o",
		fmt.Sprintf("jsonpath={.items[?(@.spec.source.persistentVolumeName==%q)].metadata.name}", volume))

	old.cutOff(t)
	// The write comes from outside the pod, so that its result outlives the pod.
	old.run(t, `file=$(ls /var/lib/kubelet/pods/*/volumes/*/`+volume+`/mount/file); rm -f /run/late
		(set +e; printf %4096s late | dd of=$file bs=4096 iflag=fullblock oflag=direct conv=notrunc,fsync
		echo exit $?) &>/run/late &`)
	old.awaitReady(t, false)
	begin := time.Now()
	old.outOfService(t)
	kubectl(t, "wait", "--for=delete", patiently, "volumeattachment/"+attachment)
	process.Measured(t, "from the out-of-service taint to the volume's release: %.1f s", time.Since(begin).Seconds())
	firn.Await(firn.Stderr, fencingLog)

	ns.pod(pod{name: "next", on: next, claims: []string{"data"}})
	ns.ready("next")
	const read = "dd if=/data/file bs=4096 count=1 iflag=direct status=none"
	if got := ns.exec("next", read+"; printf %4096s second | dd of=/data/file conv=notrunc,fsync"); got != "first" {
		t.Fatalf("the next node read %q, want first", got)
	}

	old.reconnect(t)
	until(t, "the old node's write to end", func() bool { return old.try(t, "grep ^exit /run/late").Exit == 0 })
	if result := old.run(t, "cat /run/late"); strings.HasSuffix(result, "exit 0") {
		t.Errorf("the old node's write has succeeded:\n%s", result)
	}
	until(t, "the old node to remove its mounts and devices", func() bool { return old.volumeTraces(t) == "" })
	if got := ns.exec("next", read); got != "second" {
		t.Errorf("after the old node came back, the file has %q, want second", got)
	}
}
