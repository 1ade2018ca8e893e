package meta_test

import (
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func TestOneNodeHasAHostName(t *testing.T) {
	f := newFixture(t, 0)
	register := func(node, machine string) error {
		return meta.RegisterHost(ctx, f.s, "host", meta.HostMeta{Node: node, Machine: machine})
	}
	f.ok(register("", "1"))
	f.want(register("", "2"), block.Exists, `"1", has the host name`)
	f.ok(register("a", "1"))
	for range 3 {
		f.ok(register("a", "2")) // its machine was replaced
		f.world.RunFor(meta.HostLease * 2 / 3)
		f.want(register("b", "2"), block.Exists, `"a", has the host name`)
	}
	f.world.RunFor(meta.HostLease)
	f.ok(register("b", "2"))
	f.want(register(strings.Repeat("x", 257), ""), block.Invalid, "at most")
}
