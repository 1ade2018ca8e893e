package tcp

import (
	"bytes"
	"net"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/payload"
)

// socketPair returns both ends of a connection with small buffers. Neither sends beats.
func socketPair(t *testing.T) (from, to *conn) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	a, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	b, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	if err := a.(*net.TCPConn).SetWriteBuffer(16 << 10); err != nil {
		t.Fatal(err)
	}
	from, to = newConn(a, a, time.Hour), newConn(b, b, time.Hour)
	t.Cleanup(func() { from.Close(); to.Close() })
	return from, to
}

// numbered returns a message whose header and 60,000 bytes of payload are all n.
func numbered(n int) []transport.Message {
	p := payload.New(60_000)
	copy(p.Bytes(), bytes.Repeat([]byte{byte(n)}, p.Len()))
	return []transport.Message{{Type: transport.TypeHello, Header: []byte{byte(n)}, Payloads: []*payload.Buf{p}}}
}

// TestSendFinishesWhatWasTried fills a socket with TrySend, until that takes only a part of a frame.
func TestSendFinishesWhatWasTried(t *testing.T) {
	from, to := socketPair(t)
	sent := 0
	for finished := true; finished; sent++ {
		ms, taken := numbered(sent), false
		if taken, finished = from.TrySend(ms); !taken { // the socket is full at the end of a frame
			ms[0].Release()
			sent--
		}
	}
	last := numbered(sent)
	if from.rest != nil {
		if taken, _ := from.TrySend(last); taken {
			t.Fatal("a frame was written into the middle of another")
		}
	}
	var writer sync.WaitGroup
	defer writer.Wait()
	defer from.Close()
	writer.Go(func() { _ = from.Send(last) }) // if it fails, so does Receive
	for n := 0; n <= sent; {
		ms, err := to.Receive(nil)
		if err != nil {
			t.Fatalf("message %d of %d: %v", n, sent+1, err)
		}
		for _, m := range ms {
			if m.Header[0] != byte(n) || bytes.Count(m.Payloads[0].Bytes(), m.Header) != 60_000 {
				t.Fatalf("message %d has other bytes", n)
			}
			m.Release()
			n++
		}
	}
}
