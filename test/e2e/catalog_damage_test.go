//go:build system || long

package e2e

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// damageEtcd overwrites a text wherever etcd's database has it. The server may be running.
func (m *labMachine) damageEtcd(old, changed string) {
	m.t.Helper()
	f, err := os.OpenFile(m.data()+"/etcd/member/snap/db", os.O_WRONLY, 0)
	if err != nil {
		m.t.Fatal(err)
	}
	defer f.Close()
	hit := false
	// A running etcd may copy a page between the read and the write.
	process.Until(m.t, "etcd has "+changed+" in place of "+old, func() bool {
		text, _ := os.ReadFile(f.Name())
		found := regexp.MustCompile(regexp.QuoteMeta(old)).FindAllIndex(text, -1)
		for _, at := range found {
			if _, err := f.WriteAt([]byte(changed), int64(at[0])); err != nil {
				m.t.Fatal(err)
			}
			hit = true
		}
		return hit && len(found) == 0
	})
}

// TestDamagedRecordOnOneServer follows the advice of `firn health` (D1).
func TestDamagedRecordOnOneServer(t *testing.T) {
	m := newServerLab(t).machine().up("--volume", "db=3G", "--volume", "other=1G")
	m.io("db", "write -P 7 2G 64k")
	stop := func() {
		if err := m.server.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	stop()
	m.damageEtcd("3221225472", "1073741824")
	m.up()
	m.io("other", "write 0 4k")
	m.refuses("is damaged", "volume", "set", "db", "iops=1000")
	health := m.try("health")
	key := regexp.MustCompile(`/firn/v1/vol/[0-9a-f-]+`).FindString(health.Stdout)
	if health.Exit == 0 || key == "" || !strings.Contains(health.Stdout, "--drop-damaged") {
		t.Fatalf("%+v", health)
	}
	stop()
	m.up("--drop-damaged", key)
	m.io("db", "read -P 7 2G 64k")
	m.eventually("health")
}

// TestOnlyGoodMemberOfEtcdIsKept damages the only voter, which so outvotes its learner (D2).
func TestOnlyGoodMemberOfEtcdIsKept(t *testing.T) {
	t.Parallel()
	voter := newServerLab(t).machine().up()
	learner := voter.grow(1)[0]
	voter.awaitEtcd(1, 1)
	voter.firn("volume", "create", "db", "3G")
	voter.damageEtcd("3221225472", "1073741824")
	learner.awaitInHealth("is kept as it is")
	voter.server.Kill()
	if list := learner.firn("rescue", "--dry-run"); !strings.Contains(list, "db") || strings.Contains(list, "damaged") {
		t.Error(list)
	}
}

// TestDamagedMemberOfEtcdIsMadeAnew damages the member that leads and that all servers ask, while it runs (D2).
func TestDamagedMemberOfEtcdIsMadeAnew(t *testing.T) {
	first := newServerLab(t).machine().up()
	all := append(first.grow(2), first)
	first.awaitEtcd(3, 0)
	first.firn("volume", "create", "db", "3G")
	first.io("db", "write -P 7 2G 64k")
	first.damageEtcd("3221225472", "1073741824")
	first.server.Await(first.server.Stderr, "made anew from the others")
	first.awaitEtcd(3, 0)
	for _, m := range all {
		m.eventually("health")
	}
	all[0].io("db", "read -P 7 2G 64k")
}
