package attach

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
)

// losing is an Exports that can lose its storage.
type losing struct {
	one
	cutOff atomic.Bool
}

func (l *losing) Info(ctx context.Context, name string) (nbd.Info, error) {
	info, err := l.one.Info(ctx, name)
	info.CutOff = l.cutOff.Load()
	return info, err
}

func TestLeavesACutOffServerOnlyForABetterOne(t *testing.T) {
	t.Parallel()
	volume := one{blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})}
	first, second := &losing{one: volume}, &losing{one: volume}
	a, _ := startServerOf(t, first, nbd.Options{})
	b, _ := startServerOf(t, second, nbd.Options{})
	d, err := patient(t.Context(), Config{Export: "v", Gateways: []string{a, b}, Index: -1,
		Kernel: &driver{dead: make(chan int)}})
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	var survey Survey
	findings := survey.join(d)
	stays := func() bool {
		var round sync.WaitGroup
		survey.startRound(t.Context(), &round)
		round.Wait()
		d.answered = d.cfg.Clock.Now()
		d.check(t.Context(), <-findings)
		d.refresh()
		return d.Status().Live > 0
	}
	first.cutOff.Store(true)
	second.cutOff.Store(true)
	if !stays() {
		t.Fatal("the device has left, although all servers are cut off")
	}
	c, err := client.Dial(t.Context(), a, client.Options{Export: "v"})
	if err != nil {
		t.Fatalf("a client with one address is refused: %v", err)
	}
	defer c.Close()
	if second.cutOff.Store(false); stays() || d.next != b {
		t.Error("the device does not move to the server that works")
	}
}
