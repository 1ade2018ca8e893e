package netprobe

import (
	"log/slog"
	"net"
	"net/http/httptest"
	"testing"
	"time"
)

// TestAllBytesArrive covers a TLS server, which must not reset the connections, and a process that is paused.
func TestAllBytesArrive(t *testing.T) {
	server := httptest.NewUnstartedServer(nil)
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug)
	server.StartTLS()
	defer server.Close()
	paused, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer paused.Close()
	for _, l := range []net.Listener{server.Listener, paused} {
		c, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if info, err := send(t.Context(), c.(*net.TCPConn)); err != nil || int(info.Bytes_acked) != len(burst)+1 {
			t.Errorf("%+v, %v", info, err)
		}
	}
}

func TestJudge(t *testing.T) {
	const ms = time.Millisecond
	for name, r := range map[string]Result{
		"one loss":     {Bytes: 1, Sent: 18, Lost: 1, Took: 210 * ms},
		"another town": {Bytes: 1, Sent: 102, RoundTrip: 40 * ms, Took: 360 * ms},
		"no figures":   {},
		"2 Mbit/s":     {Fault: Slow, Bytes: 1, Sent: 102, Took: 450 * ms},
		"overseas":     {Fault: Slow, Bytes: 1, Sent: 102, RoundTrip: 150 * ms},
		"5 % loss":     {Fault: Lossy, Bytes: 1, Sent: 107, Lost: 5},
		"wrong MTU":    {Fault: LargePackets, Sent: 10, Took: testTime},
	} {
		if got := r.judge(); got != r.Fault {
			t.Errorf("%s: %q", name, got)
		}
	}
}

func TestHistory(t *testing.T) {
	faults := map[byte]Fault{'u': Unreachable, 'p': LargePackets, 's': Slow, 'l': Lossy}
	for tests, verdicts := range map[string]string{
		"s.l.p.u.ss..": "............",
		"ppp.":         ".pp.",
		"uuuuuus.":     "..uuuu..",
		"ss.sss.s....": ".....sssss..",
		"ppppps.":      ".ppppp.",
		"sppsp":        "....s",
		"lplpl":        "....l",
	} {
		var h History
		for i := range len(tests) {
			if h.Add(Result{Fault: faults[tests[i]], Lost: 1}, false); h.Verdict.Fault != faults[verdicts[i]] {
				t.Errorf("after %s: %q", tests[:i+1], h.Verdict.Fault)
			}
		}
	}
}

func TestFullLinkIsNoFault(t *testing.T) {
	const idle, queued = 100 * time.Microsecond, 8 * time.Millisecond
	for _, c := range []struct {
		fault        Fault
		trip         time.Duration
		busy, faulty bool
	}{{Slow, queued, true, false}, {Slow, queued, false, true}, {Lossy, idle, true, true},
		{LargePackets, queued, true, true}} {
		var h History
		h.Add(Result{RoundTrip: idle}, false)
		for range keptTests {
			h.Add(Result{Fault: c.fault, RoundTrip: c.trip, Lost: 5}, c.busy)
		}
		if (h.Verdict.Fault != "") != c.faulty {
			t.Errorf("%+v: %v", c, h.Verdict)
		}
	}
}
