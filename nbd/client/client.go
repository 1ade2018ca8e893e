// Package client is an NBD client. It supports the fixed newstyle handshake, TLS, structured replies, extended
// headers, base:allocation, and any number of requests in flight. Package attach connects devices with it, and
// tests and benchmarks use it. It checks everything that the server sends except the data itself.
//
// To "enter" an export means to select it and finish the handshake, after which the connection carries I/O
// requests.
package client

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"

	"firn.io/firn/nbd/wire"
)

// maxReply limits the size of a server's reply, not counting read data.
const maxReply = 128 << 10

// Options configure [Dial], [Enter] and [Connect].
type Options struct {
	Export string
	// Simple asks for simple replies only, without block status. If Simple is false, the client asks for
	// structured replies, but still accepts a server that lacks them.
	Simple bool
	// TLS, if set, makes TLS mandatory. It is started before anything else. Its ServerName must
	// match the server's certificate.
	TLS *tls.Config
	// Extended makes extended headers mandatory.
	Extended bool
	// PreferExtended asks for extended headers, but accepts a server that lacks them.
	PreferExtended bool
	// ExportName, if true, selects the export with NBD_OPT_EXPORT_NAME, as old clients do. The client also does
	// that if the server does not support NBD_OPT_GO.
	ExportName bool
	// Session, if not zero, is sent to the server. The server then delays the end of the handshake until the
	// older connections that this connection replaces have ended. A server that does not support the option is
	// accepted too; Export.Session reports whether the server supports it.
	Session wire.Session
	// Host, if not zero, is sent to the server. A server that does not support the option is
	// accepted, unless Host.Exclusive is set.
	Host wire.Host
	// Token, if set, is presented to the server, but only over TLS or within this machine. A server that does not
	// support the option is accepted.
	Token string
}

// Conn is a connection to an export, with the handshake completed. Its methods may be called concurrently.
type Conn struct {
	nc      net.Conn
	r       *bufio.Reader
	info    Export
	headers wire.Headers
	// padded means that the server pads its answer to EXPORT_NAME with zeros.
	padded bool
	// below, if set, wraps the socket before TLS starts.
	below func(net.Conn) net.Conn

	mu      sync.Mutex
	out     []byte
	spare   []byte
	writing bool
	calls   map[uint64]*Call
	cookie  uint64
	err     error
	over    chan struct{}
}

// Export is what a server says about an export.
type Export struct {
	Name, Description string
	Bytes             uint64
	Flags             wire.ExportFlags
	Blocks            wire.BlockSizes
	// Session means that the server supports Options.Session.
	Session bool
	// Tenure is the value to send as Host.Tenure when reconnecting. Others names the other hosts that use
	// the export. Both are set only if the server supports Options.Host.
	Tenure uint64
	Others string
	// Restricted means that the export takes writes, but not from this client.
	Restricted bool
}

// OptionError means that a server has refused an option.
type OptionError struct {
	Option wire.Option
	Reply  wire.OptReply
	Text   string
}

func (e *OptionError) Error() string {
	return fmt.Sprintf("NBD option %d refused with %#x: %s", e.Option, uint32(e.Reply), e.Text)
}

// Dial connects to addr ("HOST:PORT" or "unix:PATH") and opens an export. ctx limits the handshake.
func Dial(ctx context.Context, addr string, o Options) (*Conn, error) {
	nc, err := dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return Connect(ctx, nc, o)
}

func dial(ctx context.Context, addr string) (net.Conn, error) {
	var d net.Dialer
	if path, ok := strings.CutPrefix(addr, "unix:"); ok {
		nc, err := d.DialContext(ctx, "unix", path)
		if found, missing := os.Stat(path); err != nil && missing == nil && found.Mode().Type() != os.ModeSocket {
			err = fmt.Errorf("%s is not a socket: %w", path, err)
		}
		return nc, err
	}
	return d.DialContext(ctx, "tcp", addr)
}

// NamedTLS returns the TLS configuration for a connection to addr. If config has no ServerName, the result is a
// copy with ServerName set to the host of addr, or to localhost for a Unix socket. config may be nil.
func NamedTLS(config *tls.Config, addr string) *tls.Config {
	if config == nil || config.ServerName != "" {
		return config
	}
	out := config.Clone()
	out.ServerName = "localhost"
	if host, _, err := net.SplitHostPort(addr); err == nil {
		out.ServerName = host
	}
	return out
}

// Connect opens an export over the existing connection nc, and takes ownership of nc.
func Connect(ctx context.Context, nc net.Conn, o Options) (*Conn, error) {
	c, err := handshake(ctx, nc, bufio.NewReaderSize(nc, 256<<10), o, nil)
	if err != nil {
		return nil, err
	}
	go c.receive()
	return c, nil
}

// handshake runs the NBD handshake on nc and opens an export. r must read from nc. On failure, handshake closes
// nc.
func handshake(ctx context.Context, nc net.Conn, r *bufio.Reader, o Options,
	below func(net.Conn) net.Conn) (*Conn, error) {
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	c := &Conn{nc: nc, r: r, below: below, calls: map[uint64]*Call{}, over: make(chan struct{})}
	err := c.enter(ctx, o)
	if !stop() && err == nil {
		err = ctx.Err()
	}
	if err != nil {
		nc.Close()
		return nil, fmt.Errorf("enter NBD export %q: %w", o.Export, errors.Join(err, ctx.Err()))
	}
	return c, nil
}

// startTLS starts TLS.
func (c *Conn) startTLS(ctx context.Context, config *tls.Config) error {
	if err := c.option(wire.OptStartTLS, nil, nil); err != nil {
		return err
	}
	if n := c.r.Buffered(); n > 0 {
		return fmt.Errorf("%w: %d unencrypted bytes where TLS starts", wire.ErrMalformed, n)
	}
	if c.below != nil {
		c.nc = c.below(c.nc)
	}
	nc := tls.Client(c.nc, config)
	if err := nc.HandshakeContext(ctx); err != nil {
		return fmt.Errorf("TLS: %w", err)
	}
	c.nc = nc
	c.r.Reset(nc)
	return nil
}

// Enter connects to addr, opens an export with simple replies, and returns the raw connection. No data from the
// server is left in a buffer, so the caller can pass the socket to a kernel. With Options.TLS the connection is
// a *tls.Conn, which no kernel can use directly. ctx limits the handshake. If the server refuses, the error is
// an *OptionError.
func Enter(ctx context.Context, addr string, o Options) (net.Conn, Export, error) {
	return EnterOver(ctx, addr, o, nil)
}

// EnterOver is like Enter, but TLS, if any, runs over the connection that below returns for the socket.
func EnterOver(ctx context.Context, addr string, o Options, below func(net.Conn) net.Conn) (net.Conn, Export, error) {
	nc, err := dial(ctx, addr)
	if err != nil {
		return nil, Export{}, err
	}
	o.Simple = true
	c, err := handshake(ctx, nc, bufio.NewReader(nc), o, below)
	if err != nil {
		return nil, Export{}, err
	}
	if n := c.r.Buffered(); n > 0 {
		c.nc.Close()
		return nil, Export{}, fmt.Errorf("%w: %d bytes after the handshake", wire.ErrMalformed, n)
	}
	return c.nc, c.info, nil
}

// List returns the names and descriptions of a server's exports. It closes nc. ctx limits the whole
// call.
func List(ctx context.Context, nc net.Conn) ([]Export, error) { return list(ctx, nc, nil) }

// ListAt is List for the server at addr, with TLS if config is not nil.
func ListAt(ctx context.Context, addr string, config *tls.Config) ([]Export, error) {
	nc, err := dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return list(ctx, nc, config)
}

func list(ctx context.Context, nc net.Conn, config *tls.Config) ([]Export, error) {
	defer nc.Close()
	defer context.AfterFunc(ctx, func() { nc.Close() })()
	c := &Conn{nc: nc, r: bufio.NewReader(nc)}
	if err := c.begin(ctx, Options{TLS: config}); err != nil {
		return nil, err
	}
	var exports []Export
	err := c.option(wire.OptList, nil, func(r wire.OptReply, p []byte) error {
		name, description, err := wire.ParseServer(p)
		exports = append(exports, Export{Name: name, Description: description})
		return err
	})
	if err != nil {
		return nil, err
	}
	return exports, c.option(wire.OptAbort, nil, nil)
}

// Info queries an export without opening it.
func Info(ctx context.Context, addr, name string) (Export, error) {
	return InfoTLS(ctx, addr, name, nil)
}

// InfoTLS is Info with TLS, if config is not nil.
func InfoTLS(ctx context.Context, addr, name string, config *tls.Config) (Export, error) {
	return InfoReached(ctx, addr, name, config, func() {})
}

// InfoReached is like InfoTLS, but calls reached after the server's greeting and the TLS handshake, if any. At
// that point the server is known to respond, and any further delay is due to the export.
func InfoReached(ctx context.Context, addr, name string, config *tls.Config, reached func()) (Export, error) {
	return Query(ctx, addr, Options{Export: name, TLS: config}, reached)
}

// Query is InfoReached with the Export, TLS and Token of o.
func Query(ctx context.Context, addr string, o Options, reached func()) (e Export, err error) {
	err = QueryOver(ctx, addr, o, nil, func(info func(string) (Export, error)) (err error) {
		reached()
		e, err = info(o.Export)
		return err
	})
	return e, err
}

// QueryOver connects with the TLS and Token of o, and then calls ask, which may query several exports with info.
// Servers limit the number of queries on one connection. below is as in EnterOver, and is called when the server has
// agreed to TLS.
func QueryOver(ctx context.Context, addr string, o Options, below func(net.Conn) net.Conn,
	ask func(info func(string) (Export, error)) error) error {
	nc, err := dial(ctx, addr)
	if err != nil {
		return err
	}
	defer nc.Close()
	defer context.AfterFunc(ctx, func() { nc.Close() })()
	c := &Conn{nc: nc, r: bufio.NewReader(nc), below: below}
	if err := c.begin(ctx, o); err != nil {
		return err
	}
	err = ask(func(name string) (Export, error) {
		c.info = Export{}
		if err := c.infoOrGo(wire.OptInfo, name); err != nil {
			return Export{}, err
		}
		return c.info, nil
	})
	if err != nil {
		return err
	}
	return c.option(wire.OptAbort, nil, nil)
}

func (c *Conn) greet() error {
	p := make([]byte, wire.GreetingLen)
	if _, err := io.ReadFull(c.r, p); err != nil {
		return err
	}
	f, err := wire.ParseGreeting(p)
	if err != nil {
		return err
	}
	if f&wire.FixedNewstyle == 0 {
		return fmt.Errorf("server flags %#x: not fixed newstyle", uint16(f))
	}
	flags := wire.ClientFixedNewstyle
	if c.padded = f&wire.NoZeroes == 0; !c.padded {
		flags |= wire.ClientNoZeroes
	}
	_, err = c.nc.Write(wire.AppendClientFlags(nil, flags))
	return err
}

// option sends an option and calls f for each answer before the ACK.
func (c *Conn) option(o wire.Option, data []byte, f func(wire.OptReply, []byte) error) error {
	if _, err := c.nc.Write(wire.AppendOption(nil, o, data)); err != nil {
		return err
	}
	head := make([]byte, wire.OptReplyHeaderLen)
	for {
		if _, err := io.ReadFull(c.r, head); err != nil {
			return err
		}
		for_, r, n, err := wire.ParseOptReplyHeader(head)
		switch {
		case err != nil:
			return err
		case for_ != o || n > maxReply:
			return fmt.Errorf("%w: answer to option %d with %d bytes, want option %d", wire.ErrMalformed, for_, n, o)
		}
		p := make([]byte, n)
		if _, err := io.ReadFull(c.r, p); err != nil {
			return err
		}
		switch {
		case r == wire.RepAck:
			return nil
		case r.IsError():
			return &OptionError{o, r, string(p)}
		case f != nil:
			if err := f(r, p); err != nil {
				return err
			}
		}
	}
}

func (c *Conn) infoOrGo(o wire.Option, name string) error {
	data := wire.AppendInfoRequest(nil, name, wire.InfoName, wire.InfoDescription, wire.InfoBlockSize,
		wire.InfoTenure, wire.InfoRestricted)
	return c.option(o, data, func(r wire.OptReply, p []byte) error {
		if r != wire.RepInfo {
			return nil
		}
		i, err := wire.ParseInfoReply(p)
		switch i.Type {
		case wire.InfoExport:
			c.info.Bytes, c.info.Flags = i.Size, i.Flags
		case wire.InfoName:
			c.info.Name = i.Text
		case wire.InfoDescription:
			c.info.Description = i.Text
		case wire.InfoBlockSize:
			c.info.Blocks = i.Blocks
		case wire.InfoTenure:
			c.info.Tenure, c.info.Others = i.Tenure, i.Text
		case wire.InfoRestricted:
			c.info.Restricted = true
		}
		return err
	})
}

func (c *Conn) enter(ctx context.Context, o Options) error {
	if err := c.begin(ctx, o); err != nil {
		return err
	}
	if !o.Simple {
		if err := c.structure(o); err != nil {
			return err
		}
	}
	known, err := c.notifySession(o.Session)
	if err != nil {
		return err
	}
	c.info.Session = known
	if o.Host != (wire.Host{}) {
		err := c.option(wire.OptHost, wire.AppendHost(nil, o.Host), nil)
		if err != nil && (!isUnknown(err) || o.Host.Exclusive) {
			return err
		}
	}
	if !o.ExportName {
		if err := c.infoOrGo(wire.OptGo, o.Export); !isUnknown(err) {
			return err
		}
	}
	if _, err := c.nc.Write(wire.AppendOption(nil, wire.OptExportName, []byte(o.Export))); err != nil {
		return err
	}
	p := make([]byte, 10+wire.ExportNamePad)
	if !c.padded {
		p = p[:10]
	}
	if _, err := io.ReadFull(c.r, p); err != nil {
		return err
	}
	i, err := wire.ParseInfoReply(append([]byte{0, 0}, p[:10]...))
	c.info = Export{Name: o.Export, Bytes: i.Size, Flags: i.Flags,
		Blocks: wire.BlockSizes{Min: 512, Preferred: 4096, Max: wire.MaxPayload}, Session: known}
	return err
}

// structure asks for structured replies and for base:allocation.
func (c *Conn) structure(o Options) error {
	option, headers := wire.OptStructuredReply, wire.StructuredReplies
	if o.Extended || o.PreferExtended {
		option, headers = wire.OptExtendedHeaders, wire.ExtendedHeaders
	}
	if err := c.option(option, nil, nil); err != nil {
		if isUnknown(err) && !o.Extended {
			if o.PreferExtended {
				o.PreferExtended = false
				return c.structure(o)
			}
			return nil
		}
		return err
	}
	c.headers = headers
	data := wire.AppendMetaRequest(nil, o.Export, wire.BaseAllocation)
	err := c.option(wire.OptSetMetaContext, data, func(r wire.OptReply, p []byte) error {
		_, _, err := wire.ParseMetaContext(p)
		return err
	})
	if isUnknown(err) {
		return nil
	}
	return err
}

// isUnknown reports whether err means that the server does not support an option.
func isUnknown(err error) bool {
	var refused *OptionError
	return errors.As(err, &refused) && refused.Reply == wire.RepErrUnsup
}

// notifySession sends the session and reports whether the server supports the option.
func (c *Conn) notifySession(s wire.Session) (bool, error) {
	if s == (wire.Session{}) {
		return false, nil
	}
	err := c.option(wire.OptSession, wire.AppendSession(nil, s), nil)
	if isUnknown(err) {
		return false, nil
	}
	return err == nil, err
}

// Export returns what the server said about the export during the handshake.
func (c *Conn) Export() Export { return c.info }

// Close disconnects properly: the server first finishes the requests in flight. Unanswered calls
// fail.
func (c *Conn) Close() error {
	c.mu.Lock()
	c.out = wire.AppendRequest(c.out, c.headers, wire.Request{Command: wire.CmdDisc})
	c.mu.Unlock()
	err := c.Flush()
	if errors.Is(err, ErrClosed) {
		// The server closed the connection first.
		err = nil
	}
	if err == nil {
		<-c.over
	}
	if closeErr := c.nc.Close(); err == nil && !errors.Is(closeErr, net.ErrClosed) {
		err = closeErr
	}
	return err
}

// Abort closes the socket at once.
func (c *Conn) Abort() error { return c.nc.Close() }
