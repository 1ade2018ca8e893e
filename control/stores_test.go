package control

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/rebuild"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/seal"
)

func newStoreAPI() storeAPI {
	return storeAPI{Server: New(Config{ID: "gw1", Store: meta.NewMem(clock.System{}).Client()})}
}

func TestStoreIsTestedBeforeItIsKept(t *testing.T) {
	a, ctx, dir := newStoreAPI(), t.Context(), t.TempDir()
	key := seal.Export([]seal.Key{seal.NewKey()})
	if _, err := a.AddStore(ctx,
		&api.AddStoreRequest{Name: "far", Url: "file://" + t.TempDir(), StoreKey: key}); err != nil {
		t.Fatal(err)
	}
	for _, r := range []*api.AddStoreRequest{
		{Name: "far", Url: "file://" + dir, StoreKey: key}, {Name: "none", Url: "file://" + dir},
		{Name: "a", Url: "file://" + dir + "/unmounted"}, {Name: "a", Url: dir},
		{Name: "a", Url: "file://" + dir, StoreKey: []byte("short")},
		{Name: "a", Url: "file://" + dir, BandwidthLimit: -1},
	} {
		if _, err := a.AddStore(ctx, r); err == nil {
			t.Errorf("added %v", r)
		}
	}
	_, err := a.SetStore(ctx, &api.SetStoreRequest{Name: "far", StoreKey: seal.Export([]seal.Key{seal.NewKey()})})
	all, _ := meta.ListBackupStores(ctx, a.store)
	if !errors.Is(err, block.Denied) || len(all) != 1 || all[0].Secrets.StoreKey != string(key) || !all[0].MayDelete {
		t.Errorf("after a wrong key: %v, %v", err, all)
	}
	answer, err := a.ProbeStore(ctx, &api.ProbeStoreRequest{Id: block.VolumeID{1}.String(),
		Store: &api.AddStoreRequest{Url: "file://" + dir}})
	if left, _ := os.ReadDir(dir); err != nil || answer.Problem == "" || len(left) > 0 {
		t.Errorf("a folder without the other gateway's probe: %v, %v, %v", answer, err, left)
	}
}

func TestStoreStaysForItsUsers(t *testing.T) {
	a, ctx := newStoreAPI(), t.Context()
	for _, name := range []string{"idle", "named", "renewed", "used"} {
		if err := meta.AddBackupStore(ctx, a.store,
			meta.BackupStore{Name: name, Temporary: name != "named"}); err != nil {
			t.Fatal(err)
		}
	}
	used := meta.ChangeBackupPolicies(ctx, a.store, []block.VolumeID{{}},
		func(p *meta.BackupPolicy) error { p.Store = "used"; return nil })
	cond, op, err := meta.UseBackupStore(ctx, a.store, "idle")
	seen := a.dropTemporaryStores(ctx, nil)
	_, renewed := a.SetStore(ctx, &api.SetStoreRequest{Name: "renewed"})
	if err := errors.Join(used, err, renewed); err != nil {
		t.Fatal(err)
	}
	left := a.dropTemporaryStores(ctx, seen)
	if len(left) != 3 || slices.ContainsFunc(left, func(b meta.BackupStore) bool { return b.Name == "idle" }) {
		t.Errorf("left: %v", left)
	}
	if r, err := a.store.Txn(ctx, meta.Txn{If: []meta.Cond{cond}, Then: []meta.Op{op}}); err != nil || r.Succeeded {
		t.Errorf("a removed store got a user: %v", err)
	}
}

func TestOnlyAdminsAreToldSecrets(t *testing.T) {
	a := newStoreAPI()
	if _, err := meta.CreateISCSIAccount(t.Context(), a.store, "alice", "a-long-secret", false); err != nil {
		t.Fatal(err)
	}
	for rules, want := range map[[3]string]string{
		{"enforce", "admin", "*"}: "a-long-secret", {"enforce", "backup", "*"}: "", {"open", "viewer", "*"}: "",
		{"enforce", "backup", "a*"}: "refused", {"enforce", "viewer", "*"}: "refused",
	} {
		a.guard = authz.NewGuard(authz.Rules{Mode: authz.Mode(rules[0]), Grants: []authz.Grant{
			{Who: authz.Anonymous, Role: authz.Role(rules[1]), Pattern: authz.Pattern(rules[2])}}}, time.Now,
			func(authz.Event) {})
		answer, err := a.DescribeCluster(t.Context(), &api.DescribeClusterRequest{Secrets: true})
		got := fmt.Sprint(err)
		if errors.Is(err, block.Denied) {
			got = "refused"
		} else if d, bad := rebuild.Unpack(answer.GetPacked()); err == nil && bad == nil {
			got = d.Accounts[0].Secret.Reveal()
		}
		if got != want {
			t.Errorf("%v: %q, want %q", rules, got, want)
		}
	}
}

func TestFailedDescriptionIsReportedAndRepeated(t *testing.T) {
	a, ctx, dir := newStoreAPI(), t.Context(), t.TempDir()+"/disk"
	err := meta.AddBackupStore(ctx, a.store, meta.BackupStore{Name: "far", URL: "file://" + dir})
	if a.backedUpTo(ctx, "far"); err != nil || len(a.described.problems()) != 1 {
		t.Fatalf("without the folder: %v, %v", err, a.described.problems())
	}
	err = os.MkdirAll(dir+"/volume-"+block.VolumeID{1}.String(), 0o700)
	a.describeAgain(ctx)
	if stored, _ := os.ReadDir(dir + "/clusters"); err != nil || len(stored) != 1 || len(a.described.problems()) > 0 {
		t.Errorf("with it: %v, %v, %v", err, stored, a.described.problems())
	}
}
