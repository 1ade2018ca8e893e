package server

import (
	"context"
	"fmt"
	"os"
	"runtime"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
)

// maxGatewayLoops bounds the loops that a gateway spreads its volumes over. Each has its own
// connections to nodes.
const maxGatewayLoops = 8

var loopBusy = daemon.Describe("loop_busy_seconds_total",
	"How long a loop has been busy, by measuring some of its turns. A loop uses one core at most.", "loop")

// startLoop starts a loop, and registers its shutdown with parts. Metrics show the loop under its name.
func startLoop(name string, metrics *prometheus.Registry, parts *daemon.Stack) *loop.System {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	parts.Push(name+"'s loop", func(ctx context.Context) error { return stopLoop(ctx, l) })
	countLoop(name, l, metrics)
	return l
}

// countLoop exports a loop's busy time as a metric.
func countLoop(name string, l *loop.System, metrics *prometheus.Registry) {
	metrics.MustRegister(daemon.Collector(
		func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
			emit(loopBusy, prometheus.CounterValue, l.Busy().Seconds(), name)
		}))
}

// nodeLoops are the loops of a node.
type nodeLoops struct {
	main *loop.System // runs the network, the coordinator, and everything that has no loop of its own
	node node.Loop
	disk func() loop.Loop // returns the loop of the next disk
}

// diskLoopCores is the minimum number of cores for giving each disk of a node its own loop. With fewer,
// passing work between loops costs more than a second loop gains.
const diskLoopCores = 3

// startNodeLoops starts the loops of a node.
func startNodeLoops(name string, disks []node.DiskConfig, metrics *prometheus.Registry, parts *daemon.Stack) nodeLoops {
	if len(disks) < 2 || runtime.GOMAXPROCS(0) < diskLoopCores {
		l := startLoop(name, metrics, parts)
		return nodeLoops{l, l, func() loop.Loop { return l.Lane(loop.DefaultLimits) }}
	}
	var whole *loop.Sharded
	parts.Push(name+"'s disks' loops", func(ctx context.Context) error { return stopLoop(ctx, whole) })
	l := startLoop(name, metrics, parts) // this loop stops before the disks' loops
	whole = loop.NewSharded(l)
	return nodeLoops{l, whole, func() loop.Loop {
		part := whole.Part(loop.DefaultLimits)
		countLoop(name+" "+disks[0].Dir, part, metrics)
		disks = disks[1:]
		return part
	}}
}

// sharded returns the value for node.Config.Wire: the main loop if the disks have loops of their own, else nil.
func (l nodeLoops) sharded() loop.Loop {
	if l.node == node.Loop(l.main) {
		return nil
	}
	return l.main
}

// addProcessors raises GOMAXPROCS by one for each disk log beyond the first. A blocking disk call keeps its
// processor until the runtime's monitor thread notices, which can take 1 ms (see role.AllowSlack). A
// GOMAXPROCS from the environment or from a container's limit is left alone. Call addProcessors after all
// loops have started, since their number depends on GOMAXPROCS.
func addProcessors(logs int) {
	if cores := runtime.NumCPU(); os.Getenv("GOMAXPROCS") == "" && runtime.GOMAXPROCS(0) == cores && logs > 1 {
		runtime.GOMAXPROCS(cores + logs - 1)
	}
}

// clientLoop is one of a gateway's cluster clients, with the loop that it runs on.
type clientLoop struct {
	loop   *loop.System
	client *cluster.Client
}

// startClients starts a gateway's cluster clients: one for each CPU core, so that busy volumes use all cores.
// The first client runs on l. network returns the network for a loop.
func startClients(ctx context.Context, l *loop.System, first cluster.Config,
	network func(l loop.Loop, name string) transport.Network, metrics *prometheus.Registry,
	parts *daemon.Stack) []clientLoop {
	var out []clientLoop
	first.Spread = &cluster.Spread{}
	for i := range min(runtime.GOMAXPROCS(0), maxGatewayLoops) {
		name, cfg := "gateway", first
		if i > 0 {
			name = fmt.Sprintf("gateway %d", i+1)
			l = startLoop(name, metrics, parts)
		}
		cfg.Loop, cfg.Network = l, network(l, name)
		out = append(out, clientLoop{l, startClient(ctx, name+"'s client", cfg, parts)})
	}
	return out
}
