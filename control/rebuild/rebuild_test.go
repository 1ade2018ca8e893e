package rebuild

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	target = "iqn.2026-11.io.firn:vms"
	secret = "the-secret-of-alice"
)

var (
	token     = authz.Token{Name: "team", Fingerprint: authz.Fingerprint([]byte("t")), Expires: time.Unix(1<<32, 0)}
	teamGrant = authz.Grant{Who: "team", Role: authz.User, Pattern: "d*"}
)

// site is a catalog whose transaction fails when fuse has counted down to 0.
type site struct {
	meta.Store
	t    testing.TB
	id   block.ClusterID
	fuse int
}

func newSite(t testing.TB) *site {
	return &site{Store: meta.NewMem(clock.System{}).Client(), t: t, id: block.NewUUID()}
}

func (s *site) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	if s.fuse--; s.fuse == 0 {
		return meta.TxnResult{}, block.Errorf(block.Unavailable, "killed")
	}
	return s.Store.Txn(ctx, t)
}

func (s *site) ok(results ...any) {
	if s.t.Helper(); results[len(results)-1] != nil {
		s.t.Fatal(results[len(results)-1])
	}
}

func (s *site) volume(name string, origin block.VolumeID) block.VolumeID {
	v := meta.VolumeMeta{V: meta.Format, ID: block.NewUUID(), Name: name, SizeBytes: 1 << 20, BlockSize: 512,
		Replicas:   1,
		Generation: 1, Settings: 1, State: meta.Ready, Spans: [][]block.GroupID{{1}}, Layout: 1}
	s.ok(s.Txn(s.t.Context(), meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0)}}))
	if !origin.IsZero() {
		s.ok(meta.SetBackupOrigin(s.t.Context(), s, v.ID, meta.BackupOrigin{Volume: origin}))
	}
	return v.ID
}

func (s *site) changeAccess(ctx context.Context, plan func(authz.Rules) ([]meta.AccessEntry, error)) error {
	var a meta.StoredAccess
	return a.Change(ctx, s, func() (meta.Access, error) {
		entries, err := plan(a.Rules())
		if err != nil {
			return a.Access, err
		}
		return a.With(time.Time{}, entries...)
	})
}

func (s *site) put(entries ...meta.AccessEntry) {
	s.ok(s.changeAccess(s.t.Context(), func(authz.Rules) ([]meta.AccessEntry, error) { return entries, nil }))
}

func (s *site) describe(secrets bool) *Description {
	var a meta.StoredAccess
	s.ok(a.Refresh(s.t.Context(), s))
	d, err := Describe(s.t.Context(), s, s.id, a.Rules(), secrets)
	s.ok(err)
	return d
}

func (s *site) try(d *Description, r *api.RebuildClusterRequest) (_ *api.RebuildClusterResponse, err error) {
	r.Packed, err = d.Pack()
	s.ok(err)
	return Cluster{ID: s.id, Store: s, ChangeAccess: s.changeAccess}.Run(s.t.Context(), r)
}

// rebuild checks that each text is in the list of what is missing, and returns the cluster's state.
func (s *site) rebuild(d *Description, missing ...string) *Description {
	s.t.Helper()
	out, err := s.try(d, &api.RebuildClusterRequest{})
	s.ok(err)
	if len(out.Missing) != len(missing) ||
		slices.ContainsFunc(missing,
			func(text string) bool { return !strings.Contains(fmt.Sprint(out.Missing), text) }) {
		s.t.Errorf("missing: %q, want %q", out.Missing, missing)
	}
	return s.describe(true)
}

// original returns a cluster with the volume db, which all kinds of rules guard.
func original(t testing.TB) (*site, block.VolumeID) {
	s, ctx := newSite(t), t.Context()
	db := s.volume("db", block.VolumeID{})
	s.ok(meta.CreateISCSITarget(ctx, s, target, meta.ISCSIRule{CIDR: "192.0.2.0/24"}))
	s.ok(meta.AddISCSILUN(ctx, s, target, db, 3))
	s.ok(meta.SetISCSIRedirect(ctx, s, target, true))
	s.ok(meta.CreateISCSIAccount(ctx, s, "alice", secret, false))
	s.ok(meta.AssignISCSIAccount(ctx, s, "alice", target))
	s.ok(meta.SetQuota(ctx, s, "d*", 1<<30, nil))
	s.put(meta.ModeEntry(authz.Enforce), meta.RevokedEntry("eve"), meta.TokenEntry(token), meta.GrantEntry(teamGrant),
		meta.GrantEntry(authz.Grant{Who: "bob", Role: authz.Reader, Pattern: authz.Pattern(db.String())}))
	return s, db
}

func text(d *Description) string {
	p, _ := json.Marshal(d)
	return string(p)
}

func TestPlanListsGrantsForUUIDs(t *testing.T) {
	old, s := newSite(t), newSite(t)
	db := old.volume("db", block.VolumeID{})
	old.put(meta.GrantEntry(authz.Grant{Who: "team", Role: authz.User, Pattern: authz.Pattern(db.String())}))
	packed, err := old.describe(false).Pack()
	s.ok(err)
	plan, err := Cluster{ID: s.id, Store: s, ChangeAccess: s.changeAccess}.Run(t.Context(),
		&api.RebuildClusterRequest{Packed: packed, DryRun: true})
	if s.ok(err); len(plan.Restored) != 1 || !strings.Contains(plan.Restored[0], "for db of team") {
		t.Errorf("the plan is %q", plan.Restored)
	}
}

func TestRequestsDoNotGrowWithVolumes(t *testing.T) {
	requests := func(clones int) (n int) {
		s, ctx := newSite(t), t.Context()
		base := s.volume("base", block.VolumeID{})
		s.ok(meta.AddBackupStore(ctx, s, meta.BackupStore{Name: "far"}))
		for i := range clones {
			v, err := meta.GetVolume(ctx, s, s.volume(fmt.Sprint("v", i), block.VolumeID{}))
			s.ok(err)
			v.Parent = &meta.ParentMeta{Volume: base, Generation: 1, SizeBytes: v.SizeBytes}
			s.ok(s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0)}}))
			s.ok(meta.ChangeBackupPolicies(ctx, s, []block.VolumeID{v.ID},
				func(p *meta.BackupPolicy) error { p.Store = "far"; return nil }))
		}
		s.Store.(*meta.MemClient).Inject(func(meta.Call) meta.Fault { n++; return meta.NoFault })
		users, err := meta.BackupStoreUsers(ctx, s, "far")
		if d := s.describe(false); err != nil || len(users) != clones ||
			slices.ContainsFunc(d.Volumes, func(v Volume) bool { return v.Closed }) {
			t.Errorf("%v, %q, %+v", err, users, d.Volumes)
		}
		return n
	}
	if few, many := requests(1), requests(20); few != many {
		t.Errorf("%d requests with one clone, and %d with 20", few, many)
	}
}

func TestKilledAtEachStep(t *testing.T) {
	old, db := original(t)
	old.ok(meta.CreateISCSIAccount(t.Context(), old, "firn", "the-secret-of-firn", true))
	for _, to := range []string{target, meta.ISCSIDiscovery} {
		old.ok(meta.AssignISCSIAccount(t.Context(), old, "firn", to))
	}
	d := old.describe(true)
	for moment, killed := 1, true; killed; moment++ {
		s := newSite(t)
		want := strings.NewReplacer(db.String(), s.volume("db", db).String(), old.id.String(),
			s.id.String()).Replace(text(d))
		s.fuse = moment
		_, err := s.try(d, &api.RebuildClusterRequest{})
		if killed, s.fuse = s.fuse <= 0, 0; killed != (err != nil) {
			t.Fatalf("moment %d: killed is %v, and the error %v", moment, killed, err)
		}
		for _, half := range s.describe(true).Targets {
			if len(half.LUNs) > 0 && !admitsTheSame(half, d.Targets[0]) {
				t.Errorf("moment %d: a volume is in %+v", moment, half)
			}
		}
		if got := text(s.rebuild(d)); got != want {
			t.Fatalf("moment %d:\n got %s\nwant %s", moment, got, want)
		}
	}
}

func TestWithoutSecretsTargetsAreClosed(t *testing.T) {
	old, db := original(t)
	old.ok(meta.AddBackupStore(t.Context(), old, meta.BackupStore{Name: "far", Secrets: meta.StoreSecrets{SecretKey: "s3-key"}}))
	d, s := old.describe(false), newSite(t)
	if strings.Contains(text(d), secret) || strings.Contains(text(d), token.Fingerprint) ||
		strings.Contains(text(old.describe(true)), "s3-key") {
		t.Error("a description has a secret too many")
	}
	s.volume("db", db)
	for range 2 {
		got := s.rebuild(d, "set-secret alice", "token create team", "store add far")
		if !got.Targets[0].CHAP || len(got.Tokens) > 0 {
			t.Error(text(got))
		}
	}
	s.ok(meta.SetISCSISecret(t.Context(), s, "alice", secret))
	s.rebuild(d, "token create team", "store add far")
}

func TestNamesakesGetNothing(t *testing.T) {
	old, db := original(t)
	d, ctx := old.describe(true), t.Context()

	s := newSite(t)
	s.volume("db", block.VolumeID{})
	if _, err := s.try(d, &api.RebuildClusterRequest{}); !errors.Is(err, block.Invalid) ||
		s.describe(true).Mode != authz.Open {
		t.Errorf("other volumes' hosts are locked out: %v", err)
	}
	s.put(meta.ModeEntry(authz.Enforce),
		meta.GrantEntry(authz.Grant{Who: "team", Role: authz.Admin, Pattern: authz.All}))
	if got := s.rebuild(d, "also open db", "LUN 3", "other roles"); len(got.Targets[0].LUNs)+len(got.Tokens) > 0 ||
		len(got.Grants) != 1 {
		t.Error("a volume of the same name: ", text(got))
	}

	s = newSite(t)
	s.volume("db", db)
	s.ok(meta.CreateISCSITarget(ctx, s, target, meta.ISCSIRule{}))
	if got := s.rebuild(d, "other settings"); len(got.Targets[0].LUNs) > 0 {
		t.Error("a target of the same name: ", text(got))
	}

	s = newSite(t)
	s.volume("db", db)
	s.ok(meta.CreateISCSIAccount(ctx, s, "alice", "that-of-another-alice", false))
	s.ok(meta.AssignISCSIAccount(ctx, s, "alice", meta.ISCSIDiscovery))
	if got := s.rebuild(d, "another one here"); len(got.Targets[0].LUNs)+len(got.Targets[0].Accounts) > 0 {
		t.Error("an account of the same name: ", text(got))
	}
}

func TestStandbysAreNamedAndLeftOut(t *testing.T) {
	d := &Description{Format: format, Volumes: []Volume{{ID: block.NewUUID(), Name: "db", Follows: "far"}}}
	newSite(t).rebuild(d, "firn volume follow far")
}

func TestAccessRules(t *testing.T) {
	old, db := original(t)
	d, s := old.describe(true), newSite(t)
	empty := s.describe(true)
	s.ok(s.try(d, &api.RebuildClusterRequest{DryRun: true}))
	s.ok(s.try(d, &api.RebuildClusterRequest{BeforeVolumes: true, WithoutAccess: true}))
	_, err := s.try(&Description{Format: format, NBDRules: true}, &api.RebuildClusterRequest{})
	if got := s.describe(true); !errors.Is(err, block.Invalid) || !reflect.DeepEqual(got, empty) {
		t.Errorf("%v: %s", err, text(got))
	}
	s.ok(s.try(d, &api.RebuildClusterRequest{BeforeVolumes: true}))
	if s.describe(true).Mode != authz.Enforce {
		t.Error("data would arrive in an open cluster")
	}
	s.volume("db", db)
	s.put(meta.GrantEntry(teamGrant).Removal(), meta.TokenEntry(token).Removal())
	d.Mode = authz.Open
	if got := s.rebuild(d); got.Mode != authz.Enforce || len(got.Tokens) > 0 ||
		slices.Contains(got.Grants, grantOf(teamGrant)) {
		t.Error("opened again: ", text(got))
	}
}

func TestDryRunListsLUNs(t *testing.T) {
	old, db := original(t)
	d, s := old.describe(true), newSite(t)
	s.volume("db", db)
	for _, want := range []bool{true, false} {
		plan, err := s.try(d, &api.RebuildClusterRequest{DryRun: true, WithoutAccess: true})
		if s.ok(err); strings.Contains(strings.Join(plan.Restored, "\n"), "db as LUN") != want {
			t.Errorf("listed: %q, want the LUN: %v", plan.Restored, want)
		}
		s.rebuild(d)
	}
}

// FuzzDescription checks that no description leaves a catalog that cannot be read.
func FuzzDescription(f *testing.F) {
	old, db := original(f)
	packed, err := old.describe(true).Pack()
	old.ok(err)
	f.Add(packed)
	f.Add(packed[:len(packed)-1])
	f.Add([]byte(text(old.describe(true))))
	f.Add([]byte(`{"format":1,"targets":[{"luns":[{}]}],"accounts":[{}],"grants":[{}],"tokens":[{"hash":"x"}],"quotas":[{}]}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		d, err := Unpack(p)
		if err != nil {
			if d = new(Description); json.Unmarshal(p, d) != nil {
				return
			}
		}
		s := newSite(t)
		s.volume("db", db)
		_, _ = s.try(d, &api.RebuildClusterRequest{}) // it may refuse
		s.describe(true)
	})
}
