package client

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"firn.io/firn/internal/block"
)

const (
	// connectTimeout is how long a gateway may take to accept a connection before the others are tried.
	connectTimeout = 3 * time.Second
	// redialInterval is the pause between two rounds of a call that waits for a gateway.
	redialInterval = 250 * time.Millisecond
)

// router sends each call to a gateway that can be reached. It implements grpc.ClientConnInterface.
type router struct {
	cfg   Config
	conns *connPool
	// first is the index of the gateway that the next call tries first.
	first atomic.Int64
}

// attempt makes a call over a connection, and says whether the request may have been sent.
type attempt func(c *conn, options []grpc.CallOption) (sent bool, err error)

// Invoke implements grpc.ClientConnInterface.
func (r *router) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	if r.cfg.Interceptor != nil {
		return r.cfg.Interceptor(ctx, method, request, response, nil, r.invoke, options...)
	}
	return r.invoke(ctx, method, request, response, nil, options...)
}

func (r *router) invoke(ctx context.Context, method string, request, response any, _ *grpc.ClientConn,
	options ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(r.cfg.Timeout, DefaultTimeout))
	defer cancel()
	err := r.route(ctx, !readsOnly(method), options, func(c *conn, options []grpc.CallOption) (bool, error) {
		var reached peer.Peer // gRPC sets it once the call has a stream
		err := c.Invoke(ctx, method, request, response, append(options, grpc.Peer(&reached))...)
		return reached.Addr != nil, err
	})
	if err == nil {
		r.clean(response)
		err = confirmLimits(request, response)
	}
	return err
}

func (r *router) clean(response any) {
	if m, ok := response.(proto.Message); ok && r.cfg.Printable {
		plainMessage(m.ProtoReflect())
	}
}

// route tries the gateways once, or until ctx ends if the options have grpc.WaitForReady.
func (r *router) route(ctx context.Context, change bool, options []grpc.CallOption, try attempt) error {
	wait := false
	for _, o := range options {
		if o, ok := o.(grpc.FailFastCallOption); ok {
			wait = !o.FailFast
		}
	}
	options = slices.Concat(options, []grpc.CallOption{grpc.WaitForReady(false)})
	for {
		err := r.round(ctx, change, options, try)
		var failed *callError
		if !wait || !errors.As(err, &failed) || failed.sent || !errors.Is(err, ErrUnavailable) {
			return err
		}
		select {
		case <-time.After(redialInterval):
		case <-ctx.Done():
			if errors.Is(ctx.Err(), context.Canceled) {
				return block.Wrap(block.Canceled, ctx.Err(), "waiting for a gateway")
			}
			return err
		}
	}
}

// round gives the call to one gateway after the other, until one takes it. A change that was sent is never repeated.
func (r *router) round(ctx context.Context, change bool, options []grpc.CallOption, try attempt) error {
	n, first := len(r.cfg.Gateways), int(r.first.Load())
	var queue []int
	for i := range n {
		queue = append(queue, (first+i)%n)
	}
	var failure *callError
	var tried []string
	for turn := 0; turn < len(queue); turn++ {
		i := queue[turn]
		c, err := r.conns.acquire(r.cfg.Gateways[i])
		if err != nil {
			return err
		}
		if left := len(queue) - turn; turn < n && left > 1 && !c.settles(ctx, connectLimit(ctx, left)) {
			r.conns.release(c, false)
			queue = append(queue, i) // it may only be slow, so it gets the rest of the time
			continue
		}
		sent, err := try(c, r.cfg.withToken(c.addr, options))
		if err == nil {
			r.conns.release(c, false)
			r.first.Store(int64(i))
			return nil
		}
		e := newCallError(ctx, err, c.addr, sent, change)
		unavailable := errors.Is(e, ErrUnavailable)
		r.conns.release(c, unavailable && !e.answered)
		if !unavailable {
			r.first.Store(int64(i))
			return e
		}
		r.first.Store(int64((i + 1) % n))
		if sent && change {
			return e
		}
		if tried = append(tried, c.addr); failure == nil || e.answered && !failure.answered {
			failure = e
		}
		if ctx.Err() != nil {
			break
		}
	}
	if len(tried) > 1 {
		failure.error = block.Wrap(block.Unavailable, failure.error, "tried %s", strings.Join(tried, ", "))
	}
	return failure
}

// connectLimit shares the time of a call among the gateways that are left.
func connectLimit(ctx context.Context, gateways int) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(connectTimeout, time.Until(deadline)/time.Duration(gateways))
	}
	return connectTimeout
}

// readsOnly reports whether the .proto file marks a method as free of side effects.
func readsOnly(method string) bool {
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		return false
	}
	options, _ := d.Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel() == descriptorpb.MethodOptions_NO_SIDE_EFFECTS
}

// NewStream implements grpc.ClientConnInterface. A stream stays with its gateway, and only ctx limits it.
func (r *router) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string,
	options ...grpc.CallOption) (grpc.ClientStream, error) {
	s := &stream{router: r, ctx: ctx, change: !readsOnly(method)}
	err := r.route(ctx, s.change, options, func(c *conn, options []grpc.CallOption) (sent bool, err error) {
		if s.ClientStream, err = c.NewStream(ctx, desc, method, options...); err == nil {
			s.addr = c.addr
			r.conns.retain(c)
			context.AfterFunc(s.Context(), func() { r.conns.release(c, false) })
		}
		return false, err
	})
	if err != nil {
		return nil, err
	}
	return s, nil
}

// stream treats the responses and errors of a stream like those of other calls.
type stream struct {
	grpc.ClientStream
	router *router
	ctx    context.Context
	addr   string
	change bool
}

// RecvMsg implements grpc.ClientStream.
func (s *stream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err == nil {
		s.router.clean(m)
	} else if err != io.EOF {
		return newCallError(s.ctx, err, s.addr, true, s.change)
	}
	return err
}
