//go:build e2e || system || long

package life

import (
	"context"
	"fmt"
	"net"
	"path"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"firn.io/firn/api"
)

// gate is what all requests of one command pass, to the admin API and to the store. It can hold the command at
// one of them. So a seed chooses where a command is killed or overtaken, and the machine's speed does not.
type gate struct {
	holdAt  int  // the number of the request, from 1 on; 0: none
	served  bool // hold its answer, not the request
	ofNodes bool // count the requests of the cluster to the store, not those of the command
	// The lie answers the request number lieAt of those with the verb whose names contain part.
	lie        *lie
	verb, part string
	lieAt      int
	skew       time.Duration // of the gateway's clock, as the dates of new snapshots show it

	reached chan string   // gets the request that is held
	opened  chan struct{} // closed when the command may go on, or is dead

	mu           sync.Mutex
	count, asked int
	changed      int // requests to put or delete
	dead         bool
	liedAbout    string
}

func newGate() *gate { return &gate{reached: make(chan string, 1), opened: make(chan struct{})} }

// pass calls serve, unless the command has been killed.
func (g *gate) pass(what string, ofNodes bool, serve func()) bool {
	g.mu.Lock()
	if strings.HasPrefix(what, "PUT ") || strings.HasPrefix(what, "DELETE ") {
		g.changed++
	}
	n := 0
	if ofNodes == g.ofNodes {
		g.count++
		n = g.count
	}
	g.mu.Unlock()
	held := g.holdAt > 0 && n >= g.holdAt
	if held && n == g.holdAt {
		if g.served {
			serve()
			g.reached <- "the answer to " + what
			<-g.opened
			return true
		}
		g.reached <- what
	}
	if held {
		<-g.opened
	}
	g.mu.Lock()
	dead := g.dead && !ofNodes
	g.mu.Unlock()
	if !dead {
		serve()
	}
	return !dead
}

// open ends the hold. If the command is dead, what it has sent meanwhile is lost.
func (g *gate) open(dead bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.dead = g.dead || dead
	select {
	case <-g.opened:
	default:
		close(g.opened)
	}
}

func (g *gate) lieAbout(r request) *lie {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.lie == nil || r.verb != g.verb || !strings.Contains(r.name, g.part) ||
		g.lie.beyondTier && isColdData(r.name) {
		return nil
	}
	if g.asked++; g.asked != g.lieAt {
		return nil
	}
	g.liedAbout = r.verb + " " + r.name
	return g.lie
}

func (g *gate) changes() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.changed
}

// lied returns the request that was answered with the lie, or "".
func (g *gate) lied() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.liedAbout
}

// serveAPI passes calls on to the admin API behind conn. It returns its address, and a function that ends it.
func (g *gate) serveAPI(conn func() *grpc.ClientConn) (addr string, stop func(), err error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, err
	}
	server := grpc.NewServer(grpc.WaitForHandlers(true),
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			method, _ := grpc.MethodFromServerStream(stream)
			var in emptypb.Empty // keeps all fields, as unknown ones
			if err := stream.RecvMsg(&in); err != nil {
				return err
			}
			var out proto.Message = &emptypb.Empty{}
			if path.Base(method) == "CreateSnapshot" {
				out = &api.Snapshot{}
			}
			var trailer metadata.MD
			err := status.Error(codes.Canceled, "the command is dead")
			g.pass(path.Base(method), false, func() {
				md, _ := metadata.FromIncomingContext(stream.Context())
				err = conn().Invoke(metadata.NewOutgoingContext(stream.Context(), md), method, &in, out,
					grpc.Trailer(&trailer))
			})
			if stream.SetTrailer(trailer); err != nil {
				return err
			}
			if s, ok := out.(*api.Snapshot); ok {
				s.Created += int64(g.skew / time.Second)
			}
			return stream.SendMsg(out)
		}))
	var serving sync.WaitGroup
	serving.Go(func() { server.Serve(l) })
	return l.Addr().String(), func() { server.Stop(); serving.Wait() }, nil
}

// ask calls the admin API for the test itself, until it answers.
func ask[In, Out any](w *world, call func(context.Context, *In, ...grpc.CallOption) (*Out, error)) (out *Out) {
	w.await(stuck, func() string {
		ctx, cancel := context.WithTimeout(context.Background(), *patience)
		defer cancel()
		var err error
		if out, err = call(ctx, new(In), grpc.WaitForReady(true)); err != nil {
			return fmt.Sprintf("%T: %v", new(In), err)
		}
		return ""
	})
	return out
}
