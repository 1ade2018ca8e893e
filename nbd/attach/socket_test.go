package attach

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"
)

// TestServerThatReadsNothingKeepsItsConnection checks that the device keeps its connection to a
// server that acknowledges data without reading it: the server reads on once storage accepts the
// data that it holds. Only a server that acknowledges nothing loses the connection.
func TestServerThatReadsNothingKeepsItsConnection(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	nc, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	fd, err := socketOf(nc)
	nc.Close()
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	for err == nil {
		_, err = unix.Write(fd, make([]byte, 64<<10))
	}
	if err != unix.EAGAIN {
		t.Fatal(err)
	}
	// With TCP_USER_TIMEOUT, the kernel would end a connection whose window stays closed.
	if ms, err := unix.GetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT); ms != 0 || err != nil ||
		silent(fd, silence) {
		t.Errorf("given up after %d ms, or at once: %v", ms, err)
	}

	const late = 15000
	for want, infos := range map[bool][]unix.TCPInfo{
		true: {{Retransmits: 4, Last_ack_recv: late}, {Probes: 2, Last_ack_recv: late}},
		false: {{Last_ack_recv: 2 * late}, {Retransmits: 4, Last_ack_recv: late - 1},
			{Probes: 1, Last_ack_recv: 2 * late}},
	} {
		for _, i := range infos {
			if unheard(&i, silence) != want {
				t.Errorf("%d repetitions, %d probes, acknowledged %d ms ago: dead is %v", i.Retransmits, i.Probes,
					i.Last_ack_recv, !want)
			}
		}
	}
}
