package attach

import (
	"context"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
)

// TestLeavesServerThatStops checks that a device moves to the other server while the one that is
// about to stop still serves it, after it has prepared the kernel.
func TestLeavesServerThatStops(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		requestTime time.Duration
		calls       string
	}{{0, "hLhcR"}, {time.Minute, "ttc"}} {
		volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
		a, old := startServer(t, volume, nbd.Options{})
		b, _ := serve(t, volume)
		k := &driver{dead: make(chan int), reconnect: 1}
		changes := make(chan Status, 64)
		ctx, cancel := context.WithCancel(context.Background())
		d, err := patient(ctx, Config{Export: "v", Gateways: []string{a, b}, Kernel: k, Index: -1,
			RequestTime: c.requestTime, Changed: func(s Status) { changes <- s }})
		if err != nil {
			t.Fatal(err)
		}
		ran := make(chan error, 1)
		go func() { ran <- d.Run(ctx) }()
		if err := old.Retire(t.Context()); err != nil {
			t.Fatal(err)
		}
		for s := range changes {
			if s.Moves == 1 {
				if s.Gateway != b || s.Live != 1 {
					t.Errorf("moved: %+v", s)
				}
				break
			}
		}
		cancel()
		<-ran
		if err := d.Close(); err != nil {
			t.Error(err)
		}
		if k.calls != c.calls {
			t.Errorf("the kernel was told %s, want %s", k.calls, c.calls)
		}
	}
}

// slowDriver blocks the first Watch.
type slowDriver struct {
	driver
	entered, release chan struct{}
	ages             []time.Duration
}

func (k *slowDriver) Watch(_ int, age time.Duration) error {
	if k.ages = append(k.ages, age); len(k.ages) == 1 {
		close(k.entered)
		<-k.release
	}
	return nil
}

// TestKernelIsToldWhatIsWantedLast checks the age at which a kernel checks requests if it was slow
// to accept a new one. It must end up with the last age that was set, and not with the short one
// for leaving a server.
func TestKernelIsToldWhatIsWantedLast(t *testing.T) {
	t.Parallel()
	k := &slowDriver{entered: make(chan struct{}), release: make(chan struct{})}
	d, err := newDevice(Config{Export: "v", Gateways: []string{"x"}, Kernel: k})
	if err != nil {
		t.Fatal(err)
	}
	d.setCheckAge(7, hastyOne)
	<-k.entered
	d.setCheckAge(7, hastyOne)
	d.setCheckAge(7, pollInterval)
	close(k.release)
	d.calls.Wait()
	if want := []time.Duration{hastyOne, pollInterval, pollInterval}; !slices.Equal(k.ages, want) {
		t.Errorf("the kernel was told %v, want %v", k.ages, want)
	}
}
