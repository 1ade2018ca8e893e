package metatest

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

const (
	iscsiTarget = "iqn.2026-11.io.firn:shared"
	otherTarget = "iqn.2026-11.io.firn:other"
	iscsiSecret = meta.Secret("a-secret-of-20-bytes")
)

// volume writes a volume to the catalog without a coordinator.
func (e *env) volume(t *testing.T, name string) block.VolumeID {
	t.Helper()
	nodes, err := meta.ListNodes(e.ctx, e.s)
	if e.ok(err); len(nodes) == 0 {
		_, err := meta.RegisterNode(e.ctx, e.s, meta.Registration{
			Node: meta.NodeMeta{ID: 1, Addr: "n1:7410",
				Disks: []meta.DiskMeta{{ID: block.DiskID{1}, CapacityBytes: 1 << 40}}}, Boot: "boot", Incarnation: 1,
		}, e.grant(longTTL))
		e.ok(err)
	}
	v, err := meta.CreateVolume(e.ctx, e.s, meta.NewVolume{ID: block.NewUUID(), Name: name, SizeBytes: 1 << 30})
	e.ok(err)
	return v.ID
}

// forget removes all catalog keys when the test ends, because tests share the store.
func (e *env) forget(t *testing.T) {
	t.Helper()
	t.Cleanup(func() {
		kvs, _, err := e.s.List(e.ctx, meta.Root)
		e.ok(err)
		for _, kv := range kvs {
			_, err := e.s.Txn(e.ctx, meta.Txn{Then: []meta.Op{meta.Delete(kv.Key)}})
			e.ok(err)
		}
	})
}

func testISCSITargets(t *testing.T, e *env) {
	e.forget(t)
	one, two := e.volume(t, "one"), e.volume(t, "two")
	_, err := meta.CreateISCSITarget(e.ctx, e.s, iscsiTarget,
		meta.ISCSIRule{Initiator: "IQN.test:A", CIDR: "10.1.2.3/8"})
	e.ok(err)
	_, err = meta.CreateISCSITarget(e.ctx, e.s, iscsiTarget)
	e.wantKind(err, block.Exists)
	for _, name := range []string{"iqn.2026-11.Upper", "iqn.1:x", "iqn.2026-13.io.firn:x", "iqn.2026-11.:x",
		"iqn.2026-11.io.firn:"} {
		_, err = meta.CreateISCSITarget(e.ctx, e.s, name)
		e.wantKind(err, block.Invalid)
	}
	for i, want := range []struct {
		id     block.VolumeID
		number int
		got    uint16
		kind   block.Kind
	}{{one, 1, 1, 0}, {two, meta.AnyLUN, 0, 0}, {two, meta.AnyLUN, 0, block.Exists}, {one, 5, 0, block.Exists},
		{block.VolumeID(block.NewUUID()), 7, 0, block.NotFound}, {one, meta.MaxLUN + 1, 0, block.Invalid}} {
		_, got, err := meta.AddISCSILUN(e.ctx, e.s, iscsiTarget, want.id, want.number)
		if want.kind != 0 {
			e.wantKind(err, want.kind)
		} else if e.ok(err); got != want.got {
			t.Errorf("%d: LUN %d, want %d", i, got, want.got)
		}
	}
	c, err := meta.LoadISCSI(e.ctx, e.s)
	e.ok(err)
	got := c.Targets[iscsiTarget]
	if got == nil || len(got.LUNs) != 2 || got.LUNs[0] != (meta.ISCSILUN{Number: 0, Volume: two}) ||
		got.Rules[0].Initiator != "iqn.test:a" || got.Rules[0].CIDR != "10.0.0.0/8" {
		t.Errorf("%+v", got)
	}
	_, err = meta.DeleteVolume(e.ctx, e.s, "one")
	e.wantKind(err, block.Busy)
	if !strings.Contains(err.Error(), "LUN of iSCSI target "+iscsiTarget) {
		t.Error(err)
	}
	_, err = meta.RemoveISCSILUN(e.ctx, e.s, iscsiTarget, 1)
	e.ok(err)
	_, err = meta.DeleteVolume(e.ctx, e.s, "one")
	e.ok(err)
	_, _, err = meta.AddISCSILUN(e.ctx, e.s, iscsiTarget, one, meta.AnyLUN)
	e.wantKind(err, block.NotFound)
	e.ok(meta.RemoveISCSITarget(e.ctx, e.s, iscsiTarget))
	e.wantKind(meta.RemoveISCSITarget(e.ctx, e.s, iscsiTarget), block.NotFound)
	_, err = meta.DeleteVolume(e.ctx, e.s, "two")
	e.ok(err)
	if c, err = meta.LoadISCSI(e.ctx, e.s); err != nil || len(c.Targets)+len(c.Uses) != 0 {
		t.Errorf("left over: %+v, %v", c, err)
	}
}

func testISCSIRules(t *testing.T, e *env) {
	e.forget(t)
	id := e.volume(t, "one")
	_, err := meta.CreateISCSITarget(e.ctx, e.s, iscsiTarget)
	e.ok(err)
	for n := range 3 {
		_, _, err = meta.AddISCSILUN(e.ctx, e.s, iscsiTarget, id, n)
		if n > 0 {
			e.wantKind(err, block.Exists)
			id = e.volume(t, fmt.Sprintf("more-%d", n))
			_, _, err = meta.AddISCSILUN(e.ctx, e.s, iscsiTarget, id, n)
		}
		e.ok(err)
	}
	admitted := func(name, addr string) (luns []uint16, ok bool) {
		c, err := meta.LoadISCSI(e.ctx, e.s)
		e.ok(err)
		list, ok := c.Targets[iscsiTarget].Admits(name, netip.MustParseAddr(addr))
		for _, l := range list {
			luns = append(luns, l.Number)
		}
		return luns, ok
	}
	put := func(r meta.ISCSIRule) {
		_, err := meta.PutISCSIRule(e.ctx, e.s, iscsiTarget, r)
		e.ok(err)
	}
	if _, ok := admitted("iqn.test:a", "10.0.0.1"); ok {
		t.Error("no rule lets somebody in")
	}
	put(meta.ISCSIRule{Initiator: "iqn.test:a", LUNs: []uint16{2, 0, 2}})
	put(meta.ISCSIRule{CIDR: "192.168.7.9", LUNs: []uint16{1}})
	put(meta.ISCSIRule{Initiator: "iqn.test:b", CIDR: "2001:db8::/32"})
	for _, c := range []struct {
		name, addr string
		ok         bool
		luns       []uint16
	}{
		{"iqn.test:a", "10.0.0.1", true, []uint16{0, 2}}, {"iqn.test:a", "192.168.7.9", true, []uint16{0, 1, 2}},
		{"iqn.test:c", "::ffff:192.168.7.9", true, []uint16{1}},
		{"iqn.test:c", "192.168.7.8", false, nil}, {"iqn.test:b", "10.0.0.1", false, nil},
		{"iqn.test:b", "2001:db8::1", true, []uint16{0, 1, 2}}, {"iqn.test:aa", "10.0.0.1", false, nil},
	} {
		if luns, ok := admitted(c.name, c.addr); ok != c.ok || !slices.Equal(luns, c.luns) {
			t.Errorf("%s from %s: %v, LUNs %v", c.name, c.addr, ok, luns)
		}
	}
	put(meta.ISCSIRule{Initiator: "iqn.test:a", LUNs: []uint16{1}}) // replaces the previous rule
	if luns, _ := admitted("iqn.test:a", "10.0.0.1"); !slices.Equal(luns, []uint16{1}) {
		t.Errorf("LUNs %v", luns)
	}
	_, err = meta.RemoveISCSIRule(e.ctx, e.s, iscsiTarget, meta.ISCSIRule{Initiator: "iqn.test:A"})
	e.ok(err)
	_, err = meta.RemoveISCSIRule(e.ctx, e.s, iscsiTarget, meta.ISCSIRule{Initiator: "iqn.test:a"})
	e.wantKind(err, block.NotFound)
	_, err = meta.PutISCSIRule(e.ctx, e.s, iscsiTarget, meta.ISCSIRule{CIDR: "10.0.0.0/33"})
	e.wantKind(err, block.Invalid)
}

func testISCSIAccounts(t *testing.T, e *env) {
	e.forget(t)
	for _, name := range []string{iscsiTarget, otherTarget} {
		_, err := meta.CreateISCSITarget(e.ctx, e.s, name)
		e.ok(err)
	}
	_, err := meta.CreateISCSIAccount(e.ctx, e.s, "alice", "short", false)
	e.wantKind(err, block.Invalid)
	if strings.Contains(err.Error(), "short") {
		t.Errorf("the secret is told: %v", err)
	}
	for name, mutual := range map[string]bool{"alice": false, "target": true, "target2": true} {
		secret := iscsiSecret
		if mutual {
			secret = "another-secret-of-25-byte" + meta.Secret(name)
		}
		_, err = meta.CreateISCSIAccount(e.ctx, e.s, name, secret, mutual)
		e.ok(err)
	}
	_, err = meta.CreateISCSIAccount(e.ctx, e.s, "alice", iscsiSecret, false)
	e.wantKind(err, block.Exists)
	for _, a := range []string{"alice", "target", "target2"} {
		for _, where := range []string{iscsiTarget, otherTarget, meta.ISCSIDiscovery} {
			_, err = meta.AssignISCSIAccount(e.ctx, e.s, a, where)
			e.ok(err)
		}
	}
	c, err := meta.LoadISCSI(e.ctx, e.s)
	e.ok(err)
	if got := c.Targets[iscsiTarget]; !got.CHAP || !slices.Equal(got.Accounts, []string{"alice"}) ||
		got.Mutual != "target2" || c.Discovery.Mutual != "target2" || len(c.Accounts["target"].Targets) != 0 {
		t.Errorf("%+v, %+v", got, c.Discovery)
	}
	if text := fmt.Sprintf("%v %+v %#v %s", c.Accounts["alice"], *c.Accounts["alice"], *c.Accounts["alice"],
		c.Accounts["alice"].Secret); strings.Contains(text, iscsiSecret.Reveal()) {
		t.Errorf("the secret is printed: %s", text)
	}
	_, err = meta.SetISCSISecret(e.ctx, e.s, "target2", iscsiSecret)
	e.wantKind(err, block.Invalid)
	_, err = meta.SetISCSISecret(e.ctx, e.s, "alice", iscsiSecret+"2")
	e.ok(err)
	e.wantKind(meta.SetISCSIChap(e.ctx, e.s, iscsiTarget, false), block.Busy)
	e.wantKind(meta.RemoveISCSIAccount(e.ctx, e.s, "alice", false), block.Busy)
	e.ok(meta.RemoveISCSITarget(e.ctx, e.s, otherTarget))
	e.ok(meta.RemoveISCSIAccount(e.ctx, e.s, "alice", true))
	if c, err = meta.LoadISCSI(e.ctx, e.s); err != nil || !c.Targets[iscsiTarget].CHAP ||
		len(c.Targets[iscsiTarget].Accounts) != 0 || !c.Discovery.CHAP || c.Accounts["alice"] != nil {
		t.Errorf("removed by force: %+v, %v", c, err)
	}
	_, err = meta.UnassignISCSIAccount(e.ctx, e.s, "target2", iscsiTarget)
	e.ok(err)
	e.ok(meta.SetISCSIChap(e.ctx, e.s, iscsiTarget, false))
	e.wantKind(meta.SetISCSIRedirect(e.ctx, e.s, otherTarget, true), block.NotFound)
	e.ok(meta.SetISCSIRedirect(e.ctx, e.s, iscsiTarget, true))
	if c, err = meta.LoadISCSI(e.ctx, e.s); err != nil || !c.Targets[iscsiTarget].Redirect {
		t.Errorf("redirected: %+v, %v", c, err)
	}
	e.ok(meta.RemoveISCSIAccount(e.ctx, e.s, "target", false))
}

// testISCSIRace adds LUNs concurrently. None may be lost, and no number may be assigned twice.
func testISCSIRace(t *testing.T, e *env) {
	e.forget(t)
	_, err := meta.CreateISCSITarget(e.ctx, e.s, iscsiTarget)
	e.ok(err)
	var all sync.WaitGroup
	const volumes = 6
	for i := range volumes {
		id := e.volume(t, fmt.Sprintf("vol-%d", i))
		all.Go(func() {
			if _, _, err := meta.AddISCSILUN(e.ctx, e.s, iscsiTarget, id, meta.AnyLUN); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	c, err := meta.LoadISCSI(e.ctx, e.s)
	e.ok(err)
	for i, l := range c.Targets[iscsiTarget].LUNs {
		if int(l.Number) != i || !slices.Equal(c.Uses[l.Volume], []string{iscsiTarget}) {
			t.Errorf("%d: %+v, of %v", i, l, c.Uses[l.Volume])
		}
	}
	if n := len(c.Targets[iscsiTarget].LUNs); n != volumes {
		t.Errorf("%d LUNs", n)
	}
}
