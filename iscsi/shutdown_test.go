package iscsi_test

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
)

// clogged is a listener for one connection. Once full is set, a write to that connection calls blocked, and then
// waits until the connection is closed.
type clogged struct {
	net.Listener
	full    atomic.Bool
	blocked func()
}

type cloggedConn struct {
	net.Conn
	l      *clogged
	closed chan struct{}
	once   sync.Once
}

func (l *clogged) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &cloggedConn{Conn: nc, l: l, closed: make(chan struct{})}, nil
}

func (c *cloggedConn) Write(p []byte) (int, error) {
	if c.l.full.Load() {
		c.l.blocked()
		<-c.closed
	}
	return c.Conn.Write(p)
}

func (c *cloggedConn) Close() error {
	err := c.Conn.Close()
	c.once.Do(func() { close(c.closed) })
	return err
}

// TestShutdownWithAFullSocket checks that Shutdown returns when its context ends, even if the request to log out
// cannot be written.
func TestShutdownWithAFullSocket(t *testing.T) {
	t.Parallel()
	s := iscsi.NewServer(&iscsi.Fixed{Targets: []iscsi.Target{{Name: targetName,
		LUNs: []iscsi.LUN{{Unit: unit(t, device(1<<20, 512))}}}}}, iscsi.Options{})
	plain, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	l := &clogged{Listener: plain, blocked: cancel}
	over := make(chan error, 1)
	go func() { over <- s.Serve(l) }()
	defer func() { s.Close(); <-over }()
	wantReady(t, enter(t, l.Addr().String(), iscsitest.Login{}), 0, 0x2900)

	l.full.Store(true)
	if err := s.Shutdown(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("Shutdown: %v", err)
	}
}
