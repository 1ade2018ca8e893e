//go:build suites

package kubelab

import (
	"strings"
	"testing"
)

// TestMistakes checks that `kubectl describe` shows the cause of a mistake and the next step.
func TestMistakes(t *testing.T) {
	standard(t)
	advises := func(t *testing.T, message, step string) {
		t.Helper()
		if t.Log(message); !strings.Contains(message, step) {
			t.Errorf("the message lacks %q", step)
		}
	}

	t.Run("Class", func(t *testing.T) {
		ns := namespace(t)
		apply(t, classWith("misspelled", `replica: "3"`)+"---"+classWith("no-store", "backup-policy: nowhere"))
		ns.claim(claim{name: "misspelled", class: "misspelled"})
		ns.claim(claim{name: "no-store", class: "no-store"})
		ns.claim(claim{name: "many", mode: "ReadWriteMany"})
		advises(t, ns.awaitEvent("misspelled", "InvalidArgument"), "replicas")
		advises(t, ns.awaitEvent("no-store", "InvalidArgument"), "firn store")
		advises(t, ns.awaitEvent("many", "InvalidArgument"), "shared")
	})

	t.Run("NoNBD", func(t *testing.T) {
		runDriverOn(t, containers[0])
		ns := namespace(t)
		ns.await("csinode/"+containers[0].name, "{.spec.drivers[*].name}", "csi.firn.io")
		ns.claim(claim{name: "data"})
		ns.pod(pod{name: "user", on: containers[0], claims: []string{"data"}})
		advises(t, ns.awaitEvent("user", "MountVolume.MountDevice failed"), "modprobe nbd")
	})

	t.Run("OneHostName", func(t *testing.T) {
		twin := containers[1]
		twin.run(t, "hostname "+guests[0].name)
		t.Cleanup(func() { twin.run(t, "hostname "+twin.name) })
		runDriverOn(t, twin)
		var message string
		until(t, "the driver's pod on "+twin.name+" to say what is wrong", func() bool {
			_, rest, found := strings.Cut(kubectl(t, "-n", system, "describe", "pods", "-l", "app=firn-csi-node"),
				"has the host name")
			message, _, _ = strings.Cut(rest, "\n")
			return found
		})
		advises(t, message, "give each node its own")
		if drivers := kubectl(t, "get", "csinode", twin.name, "-o", "jsonpath={.spec.drivers[*].name}"); drivers != "" {
			t.Errorf("%s has registered %s", twin.name, drivers)
		}
	})
}

// runDriverOn gives a container the label of guests until the test ends.
func runDriverOn(t *testing.T, n *node) {
	kubectl(t, "label", "--overwrite", "node", n.name, "lab/kind=guest")
	t.Cleanup(func() {
		saveLogs(t)
		kubectl(t, "label", "--overwrite", "node", n.name, "lab/kind=container")
	})
}
