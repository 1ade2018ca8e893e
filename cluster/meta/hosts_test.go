package meta_test

import (
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func TestOneNodeHasAHostName(t *testing.T) {
	f := newFixture(t, 0)
	register := func(node string) error { return meta.RegisterHost(ctx, f.s, "host", meta.HostMeta{Node: node}) }
	for range 3 {
		f.ok(register(""))
		f.ok(register("a"))
		f.ok(register(""))
		f.world.RunFor(meta.HostLease * 2 / 3)
		f.want(register("b"), block.Exists, `"a", has the host name`)
	}
	f.world.RunFor(meta.HostLease)
	f.ok(register("b"))
	f.want(register(strings.Repeat("x", 257)), block.Invalid, "at most")
}
