//go:build system || long

package e2e

import (
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/test/process"
)

// TestAGrownClusterOutlivesItsFirstNode gives all volumes three replicas with one command, also a clone whose
// parent is in the trash and in other groups. Then the node that they began on dies.
func TestAGrownClusterOutlivesItsFirstNode(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, dir+"/etcd")
	first := process.Node(t, etcd, 1, "--disk", dir+"/node1=1G")
	g := process.Gateway(t, etcd, dir, "gw1", "--memory", "0")
	do := func(line string) string { t.Helper(); return g.Command(strings.Fields(line)...) }
	do("volume create base 512M")
	qemuIO(t, g.URI("base"), "write -P 7 0 16M")
	do("snapshot create base@s")
	do("volume clone base@s vm")
	conn, err := grpc.NewClient(g.API, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	process.Until(t, "the parent to go to the trash, as in Kubernetes", func() bool {
		_, err := api.NewTrashAdminClient(conn).Remove(t.Context(),
			&api.TrashRequest{Name: "base", DespiteClones: true})
		return err == nil
	})

	process.Node(t, etcd, 2, "--disk", dir+"/node2=1G")
	process.Node(t, etcd, 3, "--disk", dir+"/node3=1G")
	awaitOutput(t, g, "health", 0, "firn volume set '*' replicas=3")
	do("volume set * replicas=3 --wait")
	first.Kill()

	do("volume create new 64M")
	qemuIO(t, g.URI("new"), "write -P 8 0 16M")
	qemuIO(t, g.URI("vm"), "read -P 7 0 16M")
	awaitOutput(t, g, "status", 0, "M with 3 replicas")
}
