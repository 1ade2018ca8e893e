package nfs

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/block"
)

// A connection to a server begins with a request and a report. Each is magic, a length of 32 bits in
// big-endian order, and that many bytes of JSON. If the request was for a run of the NFS server and
// the report names the same run, the rest of the connection is NFS.
const (
	magic           = "FIRNFS1\n"
	maxRequestBytes = 4 << 10
	maxReportBytes  = 1 << 20
	// greetTime limits connecting, TLS, the request and the report together.
	greetTime   = 5 * time.Second
	defaultPort = "7420"
)

type controlRequest struct {
	// Run, if set, asks for an NFS connection, and is the id of the wanted run of the NFS server
	// (serverReport.Run). Host is the client's name, for display.
	Run  uint64 `json:"run,omitzero"`
	Host string `json:"host,omitzero"`
	// WillMount asks for a refusal now if the host may not mount. Later, its kernel would just wait.
	WillMount bool `json:"will_mount,omitzero"`
	// ReadOnly says that the host does not mean to write.
	ReadOnly bool `json:"read_only,omitzero"`
	// Details asks for the hosts and the number of open files.
	Details bool `json:"details,omitzero"`
	// Make or Remove names a Dir to create or to delete.
	Make   string `json:"make,omitzero"`
	Remove string `json:"remove,omitzero"`
}

// The roles that a server reports.
const (
	serving = api.FilesServing
	standby = api.FilesStandby
	waiting = api.FilesWaiting
	// refusing is all that a host learns if it lacks the right for its request. Problem says why.
	refusing = "refusing"
)

// serverReport is what a server says about itself. `firn fs show --json` shows it, so fields may be added,
// but never renamed.
type serverReport struct {
	Name string `json:"name"`
	Host string `json:"host"`
	Role string `json:"role"`
	// Problem explains why the server has the role "waiting", or why the file system cannot grow.
	Problem string `json:"problem,omitzero"`

	// Advertised is the address under which the cluster knows this server. Peers are the addresses of all servers
	// that the cluster knows for this file system.
	Advertised string   `json:"advertised,omitzero"`
	Peers      []string `json:"peers,omitzero"`

	// The rest is set only while the role is serving.

	// ID is the volume's UUID. Of two servers, the one with the lower Tenure has been replaced.
	ID          string `json:"id,omitzero"`
	AttachEpoch uint64 `json:"tenure,omitzero"`
	// Run is a random number for each start of the NFS server.
	Run       uint64   `json:"run,omitzero,string"`
	SizeBytes int64    `json:"size_bytes,omitzero"`
	FreeBytes int64    `json:"free_bytes,omitzero"`
	Hosts     []string `json:"hosts,omitzero"`
	OpenFiles int      `json:"open_files,omitzero"`
	// Done confirms the request's Make or Remove. Otherwise Problem says what is wrong.
	Done bool `json:"done,omitzero"`
}

func send(w io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	_, err = w.Write(append(binary.BigEndian.AppendUint32([]byte(magic), uint32(len(text))), text...))
	return err
}

// receive reads one message, and no byte beyond it.
func receive(r io.Reader, limit uint32, v any) error {
	var head [len(magic) + 4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return err
	}
	n := binary.BigEndian.Uint32(head[len(magic):])
	if string(head[:len(magic)]) != magic || n > limit {
		return block.Errorf(block.Invalid, "the other side is not `firn fs`, or only one side uses TLS")
	}
	text := make([]byte, n)
	if _, err := io.ReadFull(r, text); err != nil {
		return err
	}
	return json.Unmarshal(text, v)
}

// tlsConn is a TLS connection whose Close never waits for the other side, which may be paused. It sends no
// close_notify alert: RPC records carry their own lengths, so truncation is detected without one.
type tlsConn struct{ *tls.Conn }

func (c tlsConn) Close() error { return c.NetConn().Close() }

// socketOf returns conn without its TLS.
func socketOf(conn net.Conn) net.Conn {
	if s, ok := conn.(tlsConn); ok {
		return s.NetConn()
	}
	return conn
}

// carryBytes is the buffer for each direction of a connection.
const carryBytes = 128 << 10

// carry copies in both directions until one of them ends or ctx does, and closes both connections.
// Each piece from server is passed on only after admit has returned nil.
func carry(ctx context.Context, client, server net.Conn, admit func(context.Context) error) {
	ctx, cancel := context.WithCancel(ctx)
	pump := func(to, from net.Conn, admit func(context.Context) error) {
		defer cancel()
		buf := make([]byte, carryBytes)
		for {
			n, err := from.Read(buf)
			if n > 0 && admit(ctx) == nil {
				_, err = to.Write(buf[:n])
			}
			if err != nil || ctx.Err() != nil {
				return
			}
		}
	}
	var pumps sync.WaitGroup
	pumps.Go(func() { pump(server, client, context.Context.Err) })
	pumps.Go(func() { pump(client, server, admit) })
	<-ctx.Done()
	client.Close()
	server.Close()
	pumps.Wait()
}

// serveEach calls serve for each connection of l until ctx ends, and waits for those calls. serve
// need not close its connection. Beyond limit, connections are closed at once.
func serveEach(ctx context.Context, l net.Listener, log *slog.Logger, limit int, serve func(net.Conn)) {
	places := make(chan struct{}, limit)
	listeners := accept.New()
	defer context.AfterFunc(ctx, listeners.Close)()
	_ = listeners.Serve(l, log, func(conn net.Conn) { // it only fails once l is closed
		defer conn.Close()
		select {
		case places <- struct{}{}:
			defer func() { <-places }()
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			serve(conn)
		default:
		}
	})
	for range limit {
		places <- struct{}{}
	}
}
