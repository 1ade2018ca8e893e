// Package csi implements `firn csi`, a driver for the Container Storage Interface, through which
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
	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/klog/v2"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/host/attach"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd"
)

const long = `Serve the Container Storage Interface (CSI), so that Kubernetes can create,
attach and mount volumes.

--controller creates, grows and removes volumes, through the admin API of a gateway.
One instance is enough. --node runs on every machine that uses volumes, as root. It
attaches them like 'firn attach --exclusive', and needs the programs mount, blkid,
mkfs and fsck, and cryptsetup for encrypted volumes. A second process, the keeper,
keeps the devices connected. They go on working while the driver is stopped.`

// flags are the flags of `firn csi`.
type flags struct {
	endpoint, name, zone, logLevel string
	controls, attaches             bool
}

// Command returns `firn csi`. version is that of the program.
func Command(r *console.Remote, version string) *cobra.Command {
	var f flags
	machine := attach.NewMachine(r.Console)
	cmd := &cobra.Command{
		Use: "csi", Short: "Serve volumes to Kubernetes, as a CSI driver", Args: cobra.NoArgs, Long: long,
		Example: "  firn csi --controller --endpoint unix:///csi/csi.sock --api gw1:7400\n" +
			"  firn csi --node --endpoint unix:///csi/csi.sock --gateway gw1:10809,gw2:10809",
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := console.StartLog(r.Console, f.logLevel)
			if err != nil {
				return err
			}
			if !f.controls && !f.attaches {
				return block.Errorf(block.Invalid, "give --controller, --node or both")
			}
			klog.SetSlogLogger(log) // mount-utils logs there
			d := &driver{log: log, flags: f, version: version, busy: map[string]bool{}}
			if f.controls {
				d.controller = newController(d, r)
			}
			if f.attaches {
				if err := machine.Open(log); err != nil {
					return err
				}
				d.node = &node{driver: d, host: newMachine(machine, r)}
			}
			return daemon.ServeUntil(cmd.Context(), log, d.open)
		},
	}
	cmd.Flags().StringVar(&f.endpoint, "endpoint", "unix:///csi/csi.sock", "socket to serve")
	cmd.Flags().BoolVar(&f.controls, "controller", false, "create, grow and remove volumes")
	cmd.Flags().BoolVar(&f.attaches, "node", false, "attach and mount volumes on this machine")
	cmd.Flags().StringVar(&f.name, "driver", "csi.firn.io",
		"name of the driver; several Firn clusters need a name each")
	cmd.Flags().StringVar(&f.zone, "zone", "",
		"the part of the Kubernetes cluster that can reach this Firn cluster; empty: all of it")
	console.LogFlag(cmd, &f.logLevel, "info")
	machine.Flags(cmd)
	machine.AddKeeper(cmd)
	r.Flags(cmd)
	return cmd
}

// driver is what both roles share.
type driver struct {
	log *slog.Logger
	flags
	version string
	// controller and node are nil if this process does not have the role.
	controller *controller
	node       *node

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
	server := grpc.NewServer(grpc.UnaryInterceptor(d.answer))
	csi.RegisterIdentityServer(server, &identity{driver: d})
	if d.controller != nil {
		csi.RegisterControllerServer(server, d.controller)
	}
	if d.node != nil {
		csi.RegisterNodeServer(server, d.node)
	}
	return server
}

// answer is an interceptor that logs errors and gives each the gRPC code for its kind. These are the codes
// that CSI expects.
func (d *driver) answer(ctx context.Context, req any, call *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	answer, err := handle(ctx, req)
	if err == nil {
		return answer, nil
	}
	if call.Server == any(d.controller) && errors.Is(err, block.Invalid) {
		// The fault may be in the driver's own settings, such as a missing certificate, and not in the request.
		nothing := func(context.Context, *grpc.ClientConn) error { return nil }
		if unfit := d.controller.remote.Dial(ctx, "", nothing); unfit != nil {
			err = status.Errorf(codes.FailedPrecondition, "correct the settings of the driver: %s", unfit)
		}
	}
	if _, coded := status.FromError(err); !coded {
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
