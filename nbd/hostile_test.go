package nbd_test

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/testtag"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// hostileClients returns the number of hostile clients. In the long variant it is one less than the
// server's limit.
func hostileClients() int {
	if testtag.Long {
		return 127
	}
	return 16
}

// TestHostileClientsMemory checks that a server with default options stays within the memory that
// Options promises, whatever clients do that read no replies, and that it still serves another
// client.
func TestHostileClientsMemory(t *testing.T) {
	request := func(r wire.Request) []byte { return wire.AppendRequest(nil, wire.StructuredReplies, r) }
	clients := hostileClients()
	write := request(wire.Request{Command: wire.CmdWrite, Length: 512})
	for _, c := range []struct {
		name, env string
		request   []byte
	}{
		{"large reads", "FIRN_NBD_TEST_STEP=4096", request(wire.Request{Command: wire.CmdRead, Length: 32 << 20})},
		{"lent reads", "FIRN_NBD_TEST_STEP=4096", request(wire.Request{Command: wire.CmdRead, Length: 128 << 10})},
		{"small reads", "FIRN_NBD_TEST_NO_LENDING=1", request(wire.Request{Command: wire.CmdRead, Length: 512})},
		{"small writes", "", append(write, make([]byte, 512)...)},
		{"status", "FIRN_NBD_TEST_STEP=8192", request(wire.Request{Command: wire.CmdBlockStatus, Length: 1 << 30})},
		{"failures", "", request(wire.Request{Command: wire.CmdRead, Offset: 1 << 62, Length: 1})},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			addr, pid := startServer(t, "unix", c.env, nil)
			start := peakMemory(t, pid)
			good := dial(t, addr, client.Options{})
			var wg sync.WaitGroup
			for range clients {
				r := rawEnter(t, addr, "vol", true)
				wg.Go(func() { flood(t, r.nc, c.request) })
			}
			wg.Wait()
			for i := range 200 {
				if err := good.Do(t.Context(), &client.Call{Command: wire.CmdRead, Off: uint64(i) << 20,
					Data: make([]byte, 64<<10)}); err != nil {
					t.Fatal(err)
				}
			}
			peak := peakMemory(t, pid)
			t.Logf("%d clients: peak %d MiB", clients, peak>>20)
			// Allow what Options promises. Double it for the memory on the garbage collected heap,
			// which is all except the payload in TotalBytes.
			limit := start + int64(2*clients)<<21 + 128<<20 + 64<<20
			if peak > limit && !raceDetector {
				t.Errorf("%d MiB resident, at most %d are meant", peak>>20, limit>>20)
			}
		})
	}
}

// flood sends requests until the server has accepted no more for a while.
func flood(t *testing.T, nc net.Conn, request []byte) {
	var all []byte
	for len(all) < 256<<10 {
		all = append(all, request...)
	}
	for range 16 {
		nc.SetWriteDeadline(time.Now().Add(300 * time.Millisecond))
		if _, err := nc.Write(all); err != nil {
			return
		}
	}
}

// peakMemory returns a process's largest resident memory so far.
func peakMemory(t *testing.T, pid int) int64 {
	t.Helper()
	f, err := os.Open(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		if kib, ok := strings.CutPrefix(lines.Text(), "VmHWM:"); ok {
			n, err := strconv.ParseInt(strings.TrimSuffix(strings.TrimSpace(kib), " kB"), 10, 64)
			if err != nil {
				t.Fatal(err)
			}
			return n << 10
		}
	}
	t.Fatal("no VmHWM")
	return 0
}
