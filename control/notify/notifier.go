// Package notify sends a message when a problem of health begins and when it ends, and heartbeats.
//
// One gateway is the sender. It puts each message into the channel's outbox in etcd before it delivers it. A
// gateway that cannot use etcd works alone, with an outbox on its disk, which it merges into the shared one later.
package notify

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// idlePause is the time between rounds without channels, and maxPause the longest with some.
	idlePause = 5 * time.Second
	maxPause  = 15 * time.Second
	// maxStep bounds the time that one round counts: a process that was suspended has seen nothing meanwhile.
	maxStep = 2 * maxPause
	// etcdTime bounds a request to etcd, and lookTime a look at the cluster's health.
	etcdTime = 3 * time.Second
	lookTime = 30 * time.Second
	// resignAfter is how long all channels must fail before the sender lets another gateway try.
	resignAfter = 2 * time.Minute
)

// Source is the cluster that is watched.
type Source struct {
	// Store is nil, and Cluster empty, while the gateway waits for etcd at its start.
	Store   meta.Store
	Cluster string
	Status  func(context.Context) (*api.StatusResponse, error)
}

// Notifier is one gateway's part in notifications.
type Notifier struct {
	log      *slog.Logger
	gateway  string
	clock    clock.Clock
	send     func(context.Context, meta.Channel, message) error
	source   atomic.Pointer[Source]
	problems atomic.Pointer[[]*api.Problem]
	woken    chan struct{}

	// The rest belongs to Run.
	file     diskCopy
	cluster  string
	channels []*channel
	// looked is when the last view was taken, and worked when this gateway was last not a sender that only fails.
	looked, worked clock.Instant
	// claimAt is when a gateway that has resigned may be the sender again.
	claimAt clock.Instant
}

// New returns the notifier of a gateway, which keeps a copy of the channels in the folder dir.
func New(log *slog.Logger, gateway, dir string) *Notifier {
	return &Notifier{log: log, gateway: gateway, clock: clock.System{}, send: send, woken: make(chan struct{}, 1),
		file: diskCopy{log: log, dir: dir}}
}

// Attach sets or replaces the source. Nothing is sent before the first call.
func (n *Notifier) Attach(s Source) { n.source.Store(&s) }

// Problems returns the channels that fail, as of the last round. n may be nil.
func (n *Notifier) Problems() []*api.Problem {
	if n == nil || n.problems.Load() == nil {
		return nil
	}
	return *n.problems.Load()
}

func (n *Notifier) wake() {
	select {
	case n.woken <- struct{}{}:
	default:
	}
}

// Run works until ctx ends.
func (n *Notifier) Run(ctx context.Context) {
	n.load()
	for {
		select {
		case <-ctx.Done():
			return
		case <-n.woken:
		case <-time.After(n.pause()):
		}
		if s := n.source.Load(); s != nil {
			n.round(ctx, s)
		}
	}
}

func (n *Notifier) load() {
	n.cluster, n.channels = n.file.load()
	n.worked = n.clock.Now()
}

func (n *Notifier) pause() time.Duration {
	if len(n.channels) == 0 {
		return idlePause
	}
	pause := maxPause
	for _, c := range n.channels {
		pause = min(pause, max(c.Delay, c.Every, time.Second)/4)
	}
	return pause
}

func (n *Notifier) round(ctx context.Context, s *Source) {
	sender, err := n.sync(ctx, s)
	n.publish()
	if err == nil && sender != n.gateway {
		n.worked = n.clock.Now()
		for _, c := range n.channels {
			c.timers, c.due, c.backoff = timers{}, 0, 0
		}
		return
	}
	v, now := n.look(ctx, s), n.clock.Now()
	if ctx.Err() != nil {
		return
	}
	var running sync.WaitGroup
	for _, c := range n.channels {
		c.observe(v, slices.Concat(c.Outbox.Open, c.own.Open), min(now.Sub(n.looked), maxStep), c.Delay)
		running.Go(func() {
			if err != nil || !n.tendShared(ctx, s.Store, c, v) {
				n.tendAlone(ctx, c, v)
			}
		})
	}
	running.Wait()
	n.looked = now
	n.publish()
	if err == nil {
		n.resignIfCutOff(ctx, s.Store)
	}
}

// sync reads the channels, hands over what this gateway has done alone, and returns the sender.
func (n *Notifier) sync(ctx context.Context, s *Source) (sender string, err error) {
	if s.Store == nil {
		return "", block.Errorf(block.Unavailable, "the gateway waits for etcd")
	}
	ctx, cancel := context.WithTimeout(ctx, etcdTime)
	defer cancel()
	all, sender, err := meta.ListChannels(ctx, s.Store)
	if err != nil {
		return "", err
	}
	known := map[string]*channel{}
	for _, c := range n.channels {
		known[c.ID] = c
	}
	n.cluster, n.channels = s.Cluster, nil
	for _, state := range all {
		c := cmp.Or(known[state.ID], &channel{})
		c.ChannelState = state
		n.channels = append(n.channels, c)
	}
	for _, c := range n.channels {
		if err := c.handOver(ctx, s.Store); errors.Is(err, block.Busy) {
			return "", nil // another gateway was faster: sit out this round
		} else if err != nil {
			return "", err
		}
	}
	if sender == "" && len(all) > 0 && n.clock.Now() >= n.claimAt {
		return meta.ClaimSender(ctx, s.Store, n.gateway)
	}
	return sender, nil
}

func (n *Notifier) look(ctx context.Context, s *Source) view {
	if !slices.ContainsFunc(n.channels, func(c *channel) bool { return c.Kind != kindHeartbeat }) {
		return view{}
	}
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	st, err := s.Status(ctx)
	if err != nil {
		return viewOf([]*api.Problem{{Code: api.ProblemNotReady, Severity: api.SeverityError,
			What:   fmt.Sprintf("the cluster's health cannot be checked: %v", err),
			Remedy: "run `firn doctor` on the machine of gateway " + n.gateway}}, true)
	}
	return viewOf(st.Problems, st.Partial)
}

// publish updates the problems and the copy on disk.
func (n *Notifier) publish() {
	var problems []*api.Problem
	for _, c := range n.channels {
		if why := cmp.Or(c.own.Failure, c.Outbox.Failure); why != "" {
			problems = append(problems, failing(c.Name, why))
		}
	}
	n.problems.Store(&problems)
	n.file.save(n.cluster, n.channels)
}

// resignIfCutOff gives way if this gateway reaches no channel. Another one may have a route to the outside.
func (n *Notifier) resignIfCutOff(ctx context.Context, store meta.Store) {
	now := n.clock.Now()
	if len(n.channels) == 0 || slices.ContainsFunc(n.channels, func(c *channel) bool { return c.backoff == 0 }) {
		n.worked = now
	}
	if now.Sub(n.worked) < resignAfter {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, etcdTime)
	defer cancel()
	if all, _ := meta.ListGateways(ctx, store); len(all) > 1 && meta.ResignSender(ctx, store, n.gateway) == nil {
		n.claimAt = now.Add(maxStep)
	}
	n.worked = now
}
