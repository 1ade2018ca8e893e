//go:build ucx

package rdma

import (
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/cluster/transport/ucx"
	"firn.io/firn/internal/payload"
)

var fabric = flag.String("fabric", "sm", "the transports of UCX: sm for shared memory, rc for an RDMA card")

// TestMain makes the test's own program the driver.
func TestMain(m *testing.M) {
	if os.Args[0] == programName {
		ucx.Main()
	}
	flag.Parse()
	os.Setenv("UCX_TLS", *fabric)
	os.Exit(m.Run())
}

func onUCX(t testing.TB, name string) *Service { return service(t, name, "/proc/self/exe") }

func TestUCXConformance(t *testing.T) { conformance(t, "both", onUCX) }

// TestUCXReturnedPages sends payloads from Go's heap while the runtime returns its free pages to the kernel. If
// the heap were registered, an RDMA card would go on using the old pages.
func TestUCXReturnedPages(t *testing.T) {
	a, b := onUCX(t, "a"), onUCX(t, "b")
	p := connect(t, a, b).upgraded()
	for range 20 {
		p.carries(256 << 10)
		runtime.GC() // a pool keeps its buffers for one collection
		debug.FreeOSMemory()
	}
	want := map[string]string{"sm": "/memory", "rc": "rc_"}[*fabric]
	if c := b.Connections(); b.Stats().ReceivedBytes != 20*256<<10 || !strings.Contains(c[0].Transport, want) {
		t.Errorf("%+v over %+v", b.Stats(), c)
	}
}

// TestUCXManyParts fills the queues of UCX, and uses each of the driver's slots several times.
func TestUCXManyParts(t *testing.T) {
	p := connect(t, onUCX(t, "a"), onUCX(t, "b")).upgraded()
	for range 3 * maxParts / maxFrameParts {
		p.carries(slices.Repeat([]int{1, 4096, eagerBytes - 1, eagerBytes}, maxFrameParts/4)...)
	}
}

func TestUCXAbortUnderLoad(t *testing.T) {
	for victim := range 2 {
		both := []*Service{onUCX(t, "a"), onUCX(t, "b")}
		p := connect(t, both[0], both[1]).upgraded()
		for range 4 {
			if err := p.send(payload.New(1 << 20)); err != nil {
				t.Fatal(err)
			}
		}
		if err := both[victim].sharedDriver().pipe.(*process).cmd.Process.Signal(syscall.SIGABRT); err != nil {
			t.Fatal(err)
		}
		<-[]*conn{p.a, p.b}[victim].ctx.Done()
		p.b.Close() // it may be waiting for a part
		p.awaitLoss()
		p = connect(t, both[0], both[1])
		p.carries(1 << 20)
		if p.upgraded().carries(1 << 20); both[victim].Stats().DriverStarts < 2 {
			t.Errorf("%+v", both[victim].Stats())
		}
	}
}

func TestUCXWithoutADevice(t *testing.T) {
	t.Setenv("UCX_TLS", "rc")
	t.Setenv("UCX_NET_DEVICES", "none:1")
	p := connect(t, onUCX(t, "a"), onUCX(t, "b"))
	if !p.a.await(func() bool { return strings.Contains(p.a.state.Load().Reason, "firn-ucx has ended") }) {
		t.Errorf("%+v", p.a.state.Load())
	}
	p.carries(1 << 20)
}
