//go:build e2e || system || long

package e2e

import (
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// TestISCSIChangesAtAnotherGateway checks that changes made at one gateway apply at all of them,
// and that an initiator can log in again to one of its sessions while etcd is away.
func TestISCSIChangesAtAnotherGateway(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	gateway := func(id string) *iscsiServer {
		return &iscsiServer{Role: process.Gateway(t, c.etcdURL, c.dir, id, "--iscsi", process.Addr(t)), t: t}
	}
	here, there := gateway("here"), gateway("there")
	for _, v := range []string{"db", "logs"} {
		here.Command("volume", "create", v, "64M")
	}
	if out := c.gateway.Command("iscsi", "target", "ls"); !strings.Contains(out, "serves no iSCSI") {
		t.Errorf("a gateway without iSCSI says\n%s", out)
	}
	here.iscsi("", "target", "create", "vms", "--initiator", hostA)
	here.iscsi("", "lun", "add", "vms", "db")
	login := iscsitest.Login{Initiator: hostA, Target: iqn + "vms"}
	a, err := iscsitest.Enter(t.Context(), there.ISCSI, login)
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()
	wantReady(t, a, 0, 0x2900, 0)

	here.iscsi("", "lun", "add", "vms", "logs")
	process.Until(t, "the other gateway's session to be told", func() bool {
		code, err := a.Ready(t.Context(), 0)
		if err != nil {
			t.Fatal(err)
		}
		return code == 0x3f0e
	})
	wantLUNs(t, a, 0, 1)
	if all := here.iscsi("", "session", "ls"); !strings.Contains(all, "there/") {
		t.Errorf("the other gateway's session is not listed:\n%s", all)
	}
	here.refused(5, hostA, "target", "rm", "vms")
	here.refused(5, hostA, "lun", "rm", "vms", "logs")

	// Machines with the same initiator name end each other's sessions at one gateway. `firn health`
	// reports that at every gateway.
	for range 4 {
		clone, err := iscsitest.Enter(t.Context(), there.ISCSI,
			iscsitest.Login{Initiator: hostA, Target: iqn + "vms", ISID: 3})
		if err != nil {
			t.Fatal(err)
		}
		defer clone.Close()
	}
	awaitOutput(t, here.Role, "health", 0, "the initiator name "+hostA, "at gateway there")

	// Another session keeps the reservations of the volumes known at that gateway.
	other := login
	other.ISID = 2
	stays, err := iscsitest.Enter(t.Context(), there.ISCSI, other)
	if err != nil {
		t.Fatal(err)
	}
	defer stays.Close()
	a.Close()
	c.etcd.Signal(syscall.SIGSTOP)
	if a, err = iscsitest.Enter(t.Context(), there.ISCSI, login); err != nil {
		t.Fatalf("the initiator does not come back without etcd: %v", err)
	}
	defer a.Close()
	wantLUNs(t, a, 0, 1)
	c.etcd.Signal(syscall.SIGCONT)

	here.iscsi("", "acl", "rm", "vms", "--initiator", hostA)
	<-a.Over()
	<-stays.Over()
	there.denied(0x0202, login)
}

// TestLoginsAreSentToTheOwner checks redirect=on. An initiator with a single path that logs in at a
// gateway without the volume is redirected to the owner. When the owner is gone, the first gateway
// accepts it.
func TestLoginsAreSentToTheOwner(t *testing.T) {
	t.Parallel()
	both := twoPortals(t)
	here, there := &iscsiServer{Role: both[0], t: t}, &iscsiServer{Role: both[1], t: t}
	here.iscsi("", "target", "create", "vms", "--any")
	here.iscsi("", "lun", "add", "vms", "v")
	login := iscsitest.Login{Initiator: hostA, Target: iqn + "vms"}
	a := here.mustEnter(login)
	standby := there.mustEnter(login)
	standby.Close()
	here.iscsi("", "target", "set", "vms", "redirect=on")
	here.refused(2, "no setting", "target", "set", "discovery", "redirect=on")
	there.denied(0x0101, login)
	process.Run(t, "iscsi-inq", "-i", hostB, "iscsi://"+there.ISCSI+"/"+iqn+"vms/0")
	if out := there.iscsi("", "session", "ls", "vms"); strings.Contains(out, "gw2/") {
		t.Errorf("a session is where the volume is not:\n%s", out)
	}
	if err := here.Stop(); err != nil {
		t.Errorf("stop: %v", err)
	}
	<-a.Over()
	b := there.mustEnter(login)
	defer b.Close()
	wantReady(t, b, 0, 0x2900, 0)
}
