// Package cluster is a gateway's view of the cluster. A Client finds volumes, groups and their
// leaders, attaches volumes for this process, and brings each operation to a definite end, however
// often nodes, connections and leaders change meanwhile.
//
// Client is a single-threaded core: it is called on its Loop and reports results through callbacks
// on the same Loop. No method blocks.
//
// The parts:
//
//	Attachment  one attached volume: numbers its operations but does not split them (a gateway.Backend)
//	stream      the content operations of one (volume, group, epoch): opSeq, floor, window, token
//	operation   one command, until its group has applied it and answered
//	query       one read, map or record request, until a suitable replica answers it
//	group       the nodes of a group's replicas, and its leader as far as known
//	conn, call  one connection to a node, one request on it
//	Spread      the clients of one gateway, one for each loop
//	catalog     the mirror of the catalog that they share
package cluster

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Time-outs. A node that answers other requests is alive, so a request to such a node gets a longer time-out.
// A retry would only add to the node's load.
const (
	// tickEvery is how often time-outs and retries are checked.
	tickEvery = 50 * time.Millisecond
	// silentCommand is how long one attempt waits for its answer if the node sends nothing at all.
	silentCommand = time.Second
	// slowCommand is how long one attempt of a command waits if the node is answering other requests. A limit
	// is needed even then, since an answer can be lost on a working connection. The time-out doubles after each
	// lost attempt, up to slowestCommand: the node may just be slow, and every attempt adds to its work.
	slowCommand    = 2 * time.Second
	slowestCommand = 10 * time.Second
	// slowRead is how long a read waits for the first replica. It doubles with each round, up to
	// slowestRead.
	slowRead    = 300 * time.Millisecond
	slowestRead = 2 * time.Second
	// metaRetry is the pause before a failed metadata call is retried.
	metaRetry = 300 * time.Millisecond
)

// Config configures a Client.
type Config struct {
	Loop    loop.Loop
	Store   meta.Store
	Network transport.Network
	Cluster block.ClusterID
	// Gateway identifies the gateway that attaches volumes. Its Boot and Folder prove that the
	// gateway's previous process has ended (F3), so set them only while holding the folder's lock. With
	// an empty ID the client attaches nothing. Nodes use such a client to call DeleteInGroup.
	Gateway meta.GatewayMeta
	// OwnerAddr is where the gateway's clients connect. Other gateways include this address in their error
	// messages. Empty means Gateway.Addr.
	OwnerAddr string
	// StrictReads sends every read to the group's leader, which confirms its leadership (Raft's ReadIndex)
	// before it answers. Normally this happens only when the lease has expired (F4). Set it on a machine whose
	// clock may stop while other machines keep running.
	StrictReads bool
	// Local lists the nodes that run in this process.
	Local []block.NodeID
	// Spread links this client to the gateway's other clients. It may be nil if there are none. Their
	// configurations must be identical except for Loop and Network. The first client created leads the
	// others, and must be stopped last.
	Spread *Spread
	// OpenSource returns a view of v.Source for use on l. It must not block, and an unused view needs no Close.
	OpenSource func(l loop.Loop, v meta.VolumeMeta) ParentView
	// GivenUp, if set, is called on the loop when it turns out that a rescue has left Store behind (C6).
	GivenUp func(error)
	Log     *slog.Logger
}

// Client is one process's view of the cluster.
type Client struct {
	cfg  Config
	loop loop.Loop
	log  *slog.Logger

	ctx     context.Context // from Start; bounds metadata calls
	cancel  context.CancelFunc
	stopped bool
	spread  *Spread
	leads   bool // this is the first client of spread, and runs catalog and session
	catalog *catalogCache
	session *meta.Session // nil if there is no gateway
	// unregistered is the registration error that was logged last, or "" once the gateway is registered.
	unregistered string
	// otherOwners maps a volume's id to the other gateway that has it. See OtherOwner.
	otherOwners sync.Map
	// ownKeys lists the volumes whose owner key is bound to this process's lease. The field held lists the volumes that
	// this gateway was the last to own and has not released. Both reflect the catalog changes received so far.
	ownKeys, held map[block.VolumeID]ownerClaim
	claims        uint64 // number of claims seen
	releasing     bool   // a stale claim is being released

	conns  map[block.NodeID]*nodeConn
	groups map[block.GroupID]*groupRoute
	// sortedGroups lists the groups in the order in which they became known, so that nothing depends on
	// map order.
	sortedGroups []*groupRoute

	era      block.Era // sent with each request
	seeksEra bool      // a node has refused it

	headers transport.Headers // of requests
	lastID  uint64
	calls   map[uint64]*nodeCall
	first   *nodeCall // calls, in the order they were sent
	last    *nodeCall
	delayed []*readQuery // to be resent at the next tick; each query appears once
	round   uint64       // number of the current tick
	ticking bool

	attachments map[block.VolumeID]*Attachment
	attaching   map[block.VolumeID]*attachOp
	attached    []*Attachment   // in the order they were attached
	views       []*Attachment   // the snapshots that follow their volume's name
	resp        wire.Response   // reused for each response
	pieces      []payload.Piece // reused for each read
	freeOps     []*commandOp
	freeQueries []*readQuery

	remote map[block.NodeID]bool // the nodes of other processes
	reach  *reachWatch           // nil while all is well

	demand   demandReporter
	counters Counters
}

// Counters hold totals since the start.
type Counters struct {
	// Commands and Queries count the requests sent, including retries.
	Commands, Queries uint64
	// CommandRetries and QueryRetries are the attempts after the first. Most retries of a query go to another
	// replica.
	CommandRetries, QueryRetries uint64
	// Renewed counts changes that were sent again because a snapshot was taken in the meantime.
	Renewed uint64
	// Lost counts calls that got no answer, so their effect was unknown.
	Lost uint64
	// Redirects counts answers from a node that was not the leader. Such an answer names another leader, or none.
	Redirects uint64
	// NotReady counts answers from nodes that cannot serve the group now, or have not applied up to the token
	// yet.
	NotReady uint64
	// Busy counts commands that were refused because the leader's queue was full.
	Busy uint64
	// Dropped counts commands that were proposed, but may or may not be committed.
	Dropped uint64
	// StaleLayouts counts answers that reported a newer layout of the volume.
	StaleLayouts uint64
	// Fenced counts answers and outcomes that rejected this process's epoch, or reported the volume as
	// deleted.
	Fenced uint64
	// NoSpace counts writes that were refused for lack of room.
	NoSpace uint64
	// BadReads counts answers whose bytes did not match their checksums.
	BadReads uint64
	// Corrupt counts answers from nodes whose copy was damaged, or that received damaged data.
	Corrupt uint64
	// Stray counts messages that matched no call in flight, or that could not be decoded.
	Stray uint64
}

// Add adds the counts of another client.
func (c *Counters) Add(o Counters) {
	c.Commands += o.Commands
	c.Queries += o.Queries
	c.CommandRetries += o.CommandRetries
	c.QueryRetries += o.QueryRetries
	c.Renewed += o.Renewed
	c.Lost += o.Lost
	c.Redirects += o.Redirects
	c.NotReady += o.NotReady
	c.Busy += o.Busy
	c.Dropped += o.Dropped
	c.StaleLayouts += o.StaleLayouts
	c.Fenced += o.Fenced
	c.NoSpace += o.NoSpace
	c.BadReads += o.BadReads
	c.Corrupt += o.Corrupt
	c.Stray += o.Stray
}

// onResponse counts an answer whose status is not OK.
func (c *Counters) onResponse(s wire.Status) {
	switch s {
	case wire.StatusNotLeader:
		c.Redirects++
	case wire.StatusUnknownGroup, wire.StatusNotReady:
		c.NotReady++
	case wire.StatusBusy:
		c.Busy++
	case wire.StatusDropped:
		c.Dropped++
	case wire.StatusStaleLayout:
		c.StaleLayouts++
	case wire.StatusFenced, wire.StatusNoVolume:
		c.Fenced++
	case wire.StatusNoSpace:
		c.NoSpace++
	case wire.StatusCorrupt, wire.StatusLost:
		c.Corrupt++
	}
}

// New returns a client. Start starts it.
func New(cfg Config) *Client {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.OwnerAddr == "" {
		cfg.OwnerAddr = cfg.Gateway.Addr
	}
	c := &Client{
		cfg:         cfg,
		loop:        cfg.Loop,
		log:         cfg.Log,
		conns:       map[block.NodeID]*nodeConn{},
		groups:      map[block.GroupID]*groupRoute{},
		calls:       map[uint64]*nodeCall{},
		attachments: map[block.VolumeID]*Attachment{},
		attaching:   map[block.VolumeID]*attachOp{},
		ownKeys:     map[block.VolumeID]ownerClaim{},
		held:        map[block.VolumeID]ownerClaim{},
		spread:      cfg.Spread,
		remote:      map[block.NodeID]bool{},
	}
	if c.spread == nil {
		c.spread = &Spread{}
	}
	lead := c.spread.join(c)
	if c.leads = lead == c; !c.leads {
		c.catalog, c.session = lead.catalog, lead.session
		return c
	}
	c.catalog = newCatalog(cfg)
	if cfg.Gateway.ID != "" {
		c.session = meta.NewSession(c.loop, cfg.Store, meta.OwnerTTL, c.granted, nil)
		c.session.Withhold = c.CutOff
	}
	return c
}

// Start begins to follow the metadata. If the client has a gateway id, it also acquires a lease.
// ctx bounds all metadata calls. Start is called on the loop.
func (c *Client) Start(ctx context.Context) {
	c.ctx, c.cancel = context.WithCancel(ctx)
	c.catalog.follow(c)
	if !c.leads {
		return
	}
	c.catalog.start(c.ctx)
	if c.session != nil {
		c.session.Start(c.ctx)
	}
}

// Stop ends every attachment and closes the connections. The first client of a Spread also revokes the
// lease. Operations in flight fail with kind Canceled. Stop is called on the loop. It calls done when the
// metadata store has answered or the request has failed. After an error, the owner keys are left to expire.
func (c *Client) Stop(done func(error)) {
	part := joinAll(len(c.attached)+1, func(err error) {
		c.shut()
		done(err)
	})
	for _, a := range slices.Clone(c.attached) {
		a.Close(part)
	}
	c.stopped = true
	if c.leads {
		c.catalog.stop()
	}
	if !c.leads || c.session == nil {
		part(nil)
		return
	}
	c.session.Stop(part)
}

// joinAll waits for n concurrent operations. It returns a callback that each operation must call when it ends.
// The last of these calls invokes done with the first error, if any.
func joinAll(n int, done func(error)) (part func(error)) {
	var first error
	return func(err error) {
		if first == nil {
			first = err
		}
		if n--; n == 0 {
			done(first)
		}
	}
}

func (c *Client) shut() {
	c.cancel()
	for _, cn := range c.conns {
		cn.peer.Close()
	}
	clear(c.conns)
}

// Counters returns the totals so far. It is called on the loop.
func (c *Client) Counters() Counters { return c.counters }

// Advertise registers other addresses of the gateway's API and NBD. It is called on the loop, for each client of a
// Spread.
func (c *Client) Advertise(api, nbd string) {
	c.cfg.Gateway.Addr, c.cfg.Gateway.NBD, c.cfg.OwnerAddr = api, nbd, nbd
	if c.leads && c.session.Lease() != 0 {
		c.granted(c.session.Lease())
	}
}

// granted runs when the gateway has a new lease. It rewrites every key that was attached to the old lease.
func (c *Client) granted(id meta.LeaseID) {
	var err error
	ctx, g := c.ctx, c.cfg.Gateway
	c.loop.Do(loop.Meta, func() { err = meta.RegisterGateway(ctx, c.cfg.Store, g, id) }, func() {
		switch {
		case c.session.Lease() != id || ctx.Err() != nil:
		case g.Addr != c.cfg.Gateway.Addr: // this may have overwritten what Advertise registered
			c.granted(id)
		case err != nil:
			if why := err.Error(); why != c.unregistered {
				c.unregistered = why
				c.log.Warn("cannot register the gateway; trying again", "gateway", g.ID, "err", why)
			}
			c.loop.After(metaRetry, func() {
				if c.session.Lease() == id {
					c.granted(id)
				}
			})
		default:
			c.unregistered = ""
			for _, o := range c.spread.register(id) {
				o.loop.Post(o.registered)
			}
		}
	})
}

// leased returns the lease under which owner keys can be written, or 0.
func (c *Client) leased() meta.LeaseID {
	lease, _ := c.leasedUntil()
	return lease
}

// leasedUntil is like leased, and also returns the instant from which that lease counts as expired.
func (c *Client) leasedUntil() (meta.LeaseID, clock.Instant) {
	if c.session == nil {
		return 0, 0
	}
	// Read the term only once: the session may be on another loop, and may get a new lease at any
	// moment.
	t := c.session.Term()
	if t.Lease != c.spread.registered() || c.loop.Now() >= t.ValidUntil {
		return 0, 0
	}
	return t.Lease, t.ValidUntil
}

func (c *Client) volumeChanged(kv meta.KV) {
	id, err := meta.ParseVolumeKey(kv.Key)
	if err != nil {
		return
	}
	v, err := meta.DecodeVolume(kv)
	known := kv.Exists() && err == nil
	if known && v.HeldBy(c.cfg.Gateway.ID, c.cfg.Gateway.Dir) {
		c.held[id] = c.claim(v.Holder)
	} else {
		delete(c.held, id)
	}
	if a := c.attachments[id]; a != nil && known {
		a.refreshed(v)
		a.limit(v.Limits)
	}
	if t := c.attaching[id]; t != nil && known {
		t.limits = new(v.Limits)
	}
	if known {
		c.endOlderViews(v)
		c.renameViews(v)
	}
}

// armTick makes sure that tick will run.
func (c *Client) armTick() {
	if c.ticking {
		return
	}
	c.ticking = true
	c.loop.After(tickEvery, c.tick)
}

// tick ends calls that have timed out and resends delayed queries. It is rescheduled only while there is
// something to check.
func (c *Client) tick() {
	c.ticking = false
	if c.ctx.Err() != nil {
		return
	}
	c.expireCalls()
	for _, a := range c.attached {
		for _, s := range a.streams {
			for _, op := range s.waiting {
				op.giveUp()
			}
		}
	}
	unknown, busy := false, false
	for _, g := range c.sortedGroups {
		if len(g.retry) > 0 || len(g.refused) > 0 {
			g.tick()
		}
		unknown = unknown || len(g.replicas) == 0 && len(g.retry) > 0
		busy = busy || len(g.retry) > 0
	}
	// Sending one query may end others, whose structs may then be reused and added to c.delayed again. So
	// reread c.delayed in each iteration.
	c.round++
	for len(c.delayed) > 0 && c.delayed[0].round < c.round {
		q := c.delayed[0]
		c.delayed = slices.Delete(c.delayed, 0, 1)
		unknown = unknown || len(q.group.replicas) == 0
		q.send()
	}
	c.watchReach()
	if unknown {
		c.catalog.relistGroups()
	}
	if busy || len(c.calls) > 0 || len(c.delayed) > 0 {
		c.armTick()
	}
}
