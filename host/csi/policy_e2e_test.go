//go:build e2e || system || long

package csi

import (
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
	"firn.io/firn/test/process"
)

func TestBackupPolicy(t *testing.T) {
	store, second := "file://"+t.TempDir(), "file://"+t.TempDir()
	up, ctx := process.Up(t, t.TempDir(), "--volume", "other=1M"), t.Context()
	c, admin := controllerWith(ownerOfClaims(t, up)), controllerWith(client.Config{Gateways: []string{up.API}})
	up.Command("store", "add", "far", store)
	up.Command("store", "add", "near", second)
	class := func(text string) map[string]string { return map[string]string{policyKey: text} }
	has := func(name, want string) *api.Volume {
		t.Helper()
		v, err := admin.show(ctx, name)
		if must(t, err); settings.Policy(v.BackupPolicy) != want {
			t.Fatalf("%s has %s, want %s", name, settings.Policy(v.BackupPolicy), want)
		}
		return v
	}

	for _, bad := range []string{"", "nowhere", "every=1h", "far every=1s", "far keep=x", "far group=g", "far 1h",
		store} {
		_, err := admin.CreateVolume(ctx, claim("pvc-1", class(bad)))
		wantKind(t, err, block.Invalid, policyKey)
	}
	up.Command("access", "grant", "csi", "backup", "*")
	hourly := claim("pvc-1", class("far every=1h keep=24h,7d"))
	_, err := c.CreateVolume(ctx, hourly)
	wantKind(t, err, block.Denied, "firn access grant NAME backup far.store")
	_, err = admin.show(ctx, "pvc-1")
	wantKind(t, err, block.NotFound, "")

	for pattern, warns := range map[string]bool{"far.store": false, "typo.store": true} {
		r := process.Try(t, process.Firn, "access", "grant", "csi", "backup", pattern, "--api", up.API)
		if r.Exit != 0 || (r.Stderr != "") != warns {
			t.Fatalf("a grant for %s: %+v", pattern, r)
		}
	}
	_, err = c.CreateVolume(ctx, claim("pvc-1", nil)) // what a controller leaves that is killed halfway
	must(t, err)
	_, err = c.CreateVolume(ctx, claim("pvc-1", class("near")))
	wantKind(t, err, block.Unavailable, "firn access grant NAME backup near.store")
	created, err := c.CreateVolume(ctx, hourly)
	must(t, err)
	process.Until(t, "the first backup", func() bool {
		v := has("pvc-1", "backup=far every=1h keep=24h,7d")
		return len(v.Backups) == 1 && v.Backups[0].Taken != 0
	})

	up.Command("volume", "default", "backup=near", "every=2h", "keep=3d")
	_, err = c.CreateVolume(ctx, copyOf(created.Volume.VolumeId, "pvc-2", class("far")))
	must(t, err)
	has("pvc-2", "backup=far every=1d keep=all")
	_, err = c.CreateVolume(ctx, claim("pvc-3", nil))
	must(t, err)
	has("pvc-3", "backup=near every=2h keep=3d")
	_, err = admin.CreateVolume(ctx, claim("pvc-4", class("none")))
	must(t, err)
	has("pvc-4", "backup=none")

	// The grant gives no more than that.
	own := []string{created.Volume.VolumeId}
	for _, r := range []*api.SetBackupPolicyRequest{
		{VolumeIds: []string{own[0], has("other", "backup=none").Id}, StoreName: new("far")},
		{VolumeIds: own, StoreName: new("near")},
		{VolumeIds: own, StoreName: new("")},
		{VolumeIds: own, Keep: new("1h")},
		{VolumeIds: own, StoreName: new("far"), Group: new("g")},
		{ForNewVolumes: true, StoreName: new("far")},
	} {
		wantKind(t, c.remote.Call(func(rpc *client.Client) error {
			_, err := rpc.Policies.SetBackupPolicy(ctx, r)
			return err
		}), block.Denied, "")
	}
}
