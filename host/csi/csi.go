// Package csi is a driver for the Container Storage Interface, through which
// Kubernetes uses Firn's volumes. The controller role calls the admin API. The node role
// attaches volumes to its machine, and mounts them.
package csi

import (
	"context"
	"errors"
	"log/slog"
	"path"
	"strings"
	"sync"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/klog/v2"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/attach"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd"
)

// Config says what a driver does.
type Config struct {
	// Endpoint is the socket to serve, as unix:///PATH.
	Endpoint string
	// Name is the driver's name in Kubernetes, and Version that of the program.
	Name, Version string
	// Zone is the part of the Kubernetes cluster that can reach the Firn cluster, or empty for all of it.
	Zone string
	// Controller and Node select the roles.
	Controller, Node bool
	// NodeName is this node's name in Kubernetes, or empty.
	NodeName string
	// MaxVolumes is how many volumes the scheduler may place on this node. 0 means as many as a gateway takes from
	// one host if NodeName is set, and -1 any number.
	MaxVolumes int64
	// RegisteredOnly makes the controller refuse nodes that have not registered.
	RegisteredOnly bool
	// Machine says how the node role attaches volumes.
	Machine attach.MachineOptions
}

// Run serves the driver until ctx ends.
func Run(ctx context.Context, cluster remote.Cluster, cfg Config, log *slog.Logger) error {
	if !cfg.Controller && !cfg.Node {
		return block.Errorf(block.Invalid, "give --controller, --node or both")
	}
	if cfg.MaxVolumes < -1 {
		return block.Errorf(block.Invalid, "--max-volumes %d: give a number of volumes, or -1 for any", cfg.MaxVolumes)
	}
	klog.SetSlogLogger(log) // mount-utils logs there
	d := &driver{log: log, endpoint: cfg.Endpoint, name: cfg.Name, zone: cfg.Zone, version: cfg.Version,
		busy: map[string]bool{}}
	if cfg.Controller {
		d.controller = newController(d, cluster)
		d.controller.registeredOnly, d.controller.nbd = cfg.RegisteredOnly, cfg.Machine
	}
	defer cluster.Follow(ctx, "", log)()
	if cfg.Node {
		if cluster.Found != nil || cluster.Unusable != nil {
			cfg.Machine.Search = cluster.Search
		}
		machine, err := attach.NewMachine(cfg.Machine, log)
		if err != nil {
			return err
		}
		d.node = &nodeService{driver: d, host: newMachine(machine, cluster)}
		if d.node.self, err = newRegistration(cluster, cfg, log); err != nil {
			return err
		}
	}
	if cfg.Machine.ExternalDaemon && !cfg.Controller {
		saveMemory(log)
	}
	return daemon.ServeUntil(ctx, log, d.open)
}

// driver is what both roles share.
type driver struct {
	log                           *slog.Logger
	endpoint, name, zone, version string
	// controller and node are nil if this process does not have the role.
	controller *controllerService
	node       *nodeService

	mu   sync.Mutex
	busy map[string]bool
}

// open starts the driver. Its signature is the one that role.ServeUntil needs.
func (d *driver) open(ctx context.Context, parts *daemon.Stack, failed func(error)) error {
	socket, ok := strings.CutPrefix(d.endpoint, "unix:")
	if socket = strings.TrimPrefix(socket, "//"); !ok || socket == "" {
		return block.Errorf(block.Invalid, "--endpoint %q: write unix:///PATH", d.endpoint)
	}
	l, err := nbd.Listen(ctx, "unix:"+socket)
	if err != nil {
		return address.ListenError("--endpoint", "unix:"+socket, err)
	}
	parts.PushListener("socket", l)
	if d.node != nil {
		parts.Push("devices", d.node.keepDevices())
		parts.Push("registration", d.node.self.start())
	}
	if d.controller != nil {
		parts.Push("flattening", d.controller.chains.start())
	}
	server := d.server()
	var running sync.WaitGroup
	running.Go(func() {
		if err := server.Serve(l); err != nil {
			failed(block.Wrap(block.Unavailable, err, "CSI"))
		}
	})
	parts.Push("CSI", func(ctx context.Context) error {
		stop := context.AfterFunc(ctx, server.Stop)
		defer stop()
		server.GracefulStop()
		running.Wait()
		return nil
	})
	d.log.Info("the CSI driver is ready", "addr", d.endpoint)
	return nil
}

// server returns the gRPC server with the services of the driver's roles.
func (d *driver) server() *grpc.Server {
	server := grpc.NewServer(grpc.UnaryInterceptor(d.respond))
	csi.RegisterIdentityServer(server, &identityService{driver: d})
	if d.controller != nil {
		csi.RegisterControllerServer(server, d.controller)
		csi.RegisterGroupControllerServer(server, d.controller)
	}
	if d.node != nil {
		csi.RegisterNodeServer(server, d.node)
	}
	return server
}

// respond is an interceptor that logs errors and gives each the gRPC code for its kind. These are the codes
// that CSI expects.
func (d *driver) respond(ctx context.Context, req any, call *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	answer, err := handle(ctx, req)
	if err == nil {
		return answer, nil
	}
	if call.Server == any(d.controller) && errors.Is(err, block.Invalid) {
		// The fault may be in the driver's own settings, such as a missing certificate, and not in the request.
		nothing := func(*client.Client) error { return nil }
		if unfit := d.controller.remote.Call(nothing); unfit != nil {
			err = status.Errorf(codes.FailedPrecondition, "correct the settings of the driver: %s", unfit)
		}
	}
	// An error of the admin API has a status too, but its kind and text are what count.
	if _, coded := status.FromError(err); !coded || block.KindOf(err) != block.Internal {
		s := status.Convert(api.ToStatus(err))
		code := s.Code()
		if code == codes.Unimplemented { // in CSI, this code means that the call is not supported at all
			code = codes.FailedPrecondition
		}
		err = status.Error(code, s.Message())
	}
	d.log.Warn("a CSI call failed", "call", path.Base(call.FullMethod), "err", status.Convert(err).Message())
	return nil, err
}

// begin reserves a volume or snapshot for one CSI call, until the returned function is called. It fails if another
// call has the reservation. That happens because Kubernetes repeats a slow call while it is still running.
func (d *driver) begin(what string) (end func(), err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.busy[what] {
		return nil, status.Errorf(codes.Aborted, "an earlier call for %s is still at work: wait for its end", what)
	}
	d.busy[what] = true
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.busy, what)
	}, nil
}

// missing returns an error of kind Invalid for the first argument without a value. args alternates
// names and values.
func missing(args ...string) error {
	for i := 0; i < len(args); i += 2 {
		if args[i+1] == "" {
			return block.Errorf(block.Invalid, "the request has no %s", args[i])
		}
	}
	return nil
}
