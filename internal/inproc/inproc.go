// Package inproc connects a process to its own servers. The connections have no address, so no other process can
// make one.
package inproc

import (
	"context"
	"errors"
	"net"
	"os"
	"sync"
	"syscall"
)

// accepted is the server's end of a connection.
type accepted struct{ *net.UnixConn }

// Is reports whether nc was accepted from a Listener.
func Is(nc net.Conn) bool {
	_, is := nc.(accepted)
	return is
}

// Listener is a net.Listener that accepts what its Dial connects.
type Listener struct {
	conns   chan net.Conn
	closed  chan struct{}
	closing sync.Once
}

// Listen returns a new listener.
func Listen() *Listener { return &Listener{conns: make(chan net.Conn), closed: make(chan struct{})} }

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case nc := <-l.conns:
		return nc, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *Listener) Close() error {
	l.closing.Do(func() { close(l.closed) })
	return nil
}

// Addr implements net.Listener.
func (l *Listener) Addr() net.Addr { return &net.UnixAddr{Net: "unix", Name: "this process"} }

// Dial returns a connection once it is accepted.
func (l *Listener) Dial(ctx context.Context) (net.Conn, error) {
	client, server, err := socketPair()
	if err != nil {
		return nil, err
	}
	select {
	case l.conns <- accepted{server}:
		return client, nil
	case <-l.closed:
		err = net.ErrClosed
	case <-ctx.Done():
		err = ctx.Err()
	}
	return nil, errors.Join(err, client.Close(), server.Close())
}

// socketPair stands in for net.Pipe, which has no buffer and so blocks two ends that both write.
func socketPair() (a, b *net.UnixConn, err error) {
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	fileA, fileB := os.NewFile(uintptr(fds[0]), "socket"), os.NewFile(uintptr(fds[1]), "socket")
	defer fileA.Close()
	defer fileB.Close()
	first, err := net.FileConn(fileA)
	if err != nil {
		return nil, nil, err
	}
	second, err := net.FileConn(fileB)
	if err != nil {
		return nil, nil, errors.Join(err, first.Close())
	}
	return first.(*net.UnixConn), second.(*net.UnixConn), nil
}
