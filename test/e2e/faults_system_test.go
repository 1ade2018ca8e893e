//go:build system || long

package e2e

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// TestFaults injects one fault after another under load. It fails on an error at the client, on a
// wrong byte, and if there is no progress for a minute. Stalls are only measured. The long variant
// continues with faults drawn from a seed.
func TestFaults(t *testing.T) {
	f := startField(t)
	one := func(x fault, i int) {
		f.settle()
		f.load.ResetStall()
		x.do(f, i)
		f.goOn(50)
		process.Measured(t, "%s (%d): longest operation %.2f s", x.name, i+1, f.load.LongestStall().Seconds())
	}
	for n, x := range faults {
		one(x, n%x.of)
	}
	if long {
		seed := uint64(time.Now().UnixNano())
		if text := os.Getenv("FIRN_FAULTS_SEED"); text != "" {
			n, err := strconv.ParseUint(text, 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			seed = n
		}
		t.Logf("FIRN_FAULTS_SEED=%d", seed)
		r := rand.New(rand.NewPCG(seed, 0))
		for begin := time.Now(); time.Since(begin) < 8*time.Minute; {
			x := faults[r.IntN(len(faults))]
			one(x, r.IntN(x.of))
		}
	}
	f.settle()
	f.finish()
}

// TestRollingRestart upgrades everything in place, as an operator does: it stops and restarts each
// node, each gateway and etcd in turn.
func TestRollingRestart(t *testing.T) {
	f := startField(t)
	restarted := func(what string, stop func() error, start func()) {
		f.settle()
		f.load.ResetStall()
		begin := time.Now()
		if err := stop(); err != nil {
			t.Errorf("stop of %s: %v", what, err)
		}
		ended := time.Since(begin)
		f.goOn(100)
		start()
		f.goOn(100)
		process.Measured(t, "%s restarted: it stopped in %.2f s, longest operation %.2f s", what, ended.Seconds(),
			f.load.LongestStall().Seconds())
	}
	for i := range f.nodes {
		restarted(fmt.Sprintf("node %d", i+1), f.nodes[i].Stop, func() { f.startNode(i) })
	}
	for range f.gateways {
		i := f.dev.Gateway()
		restarted(fmt.Sprintf("gateway %d, the one in use (aim: handed over in under 1 s)", i+1), f.gateways[i].Stop,
			func() { f.gateways[i] = f.gateways[i].Again() })
		if f.dev.Gateway() == i {
			t.Errorf("the load did not move away from gateway %d", i+1)
		}
	}
	restarted("etcd", func() error { f.etcd.Stop(); return nil }, func() { f.etcd = f.etcd.Again() })
	f.finish()
}
