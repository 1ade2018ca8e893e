//go:build e2e || system || long

package nfs

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"
)

// TestRelayLeavesASilentConnection: a firewall forgets a connection without a reset.
func TestRelayLeavesASilentConnection(t *testing.T) {
	s := newTestServer(t, "home", "a", nil)
	s.take(t, "v", 1)
	_, addr := startRelay(t, &serverSet{addrs: []string{s.addr}})
	conn := call(t, addr)
	expect(t, conn, "a")
	s.mu.Lock()
	for host := range s.hosts {
		must(host.(*net.TCPConn).SyscallConn()).Control(func(fd uintptr) {
			drop := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
			if err := unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &drop); err != nil {
				t.Error(err)
			}
		})
	}
	s.mu.Unlock()
	conn.Write(fragment(lastFragment, nil))
	expect(t, conn, "")
	expect(t, call(t, addr), "a")
}
