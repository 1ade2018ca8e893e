// Package member makes `firn up` one of several servers. It invites and admits machines, keeps the certificates
// valid, and runs this server's member of etcd. The server whose member leads etcd chooses the voters, and finishes
// removals. The rules are M1 to M9 in docs/internals/rules.md.
//
// A single server has a Member too, which only runs an etcd without ports. Its first invitation turns it into a cluster
// of one, while volumes stay in use.
package member

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/grants"
	"firn.io/firn/control/rescue"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/server/etcd"
)

// tickEvery is the pause between two rounds of each background task.
const tickEvery = time.Second

// Reasons for Config.Stop that are no failures.
var (
	// ErrJoined asks for a new start: the server has become a member of another cluster.
	ErrJoined = errors.New("this server has joined a cluster")
	// ErrLeft ends a server that was removed while it ran.
	ErrLeft = errors.New("this server has left its cluster")
)

// Config describes a server.
type Config struct {
	// Data is the locked data folder.
	Data string
	// Address is the value of --address, or empty.
	Address string
	Nodes   int
	Version string
	// Tier is empty if the server has no --tier of its own.
	Tier Tier
	// CertLifetime is how long the certificates that this server issues are valid.
	CertLifetime time.Duration
	Log          *slog.Logger
	// Stop ends the server. It does not block.
	Stop func(error)
	Host Host
	// Access has the access rules. They may be changed once Host is serving.
	Access    *grants.Keeper
	Formation Formation
}

// Host is the rest of the server: its nodes and its gateway.
type Host interface {
	// Serving returns why the server has not finished its start, or nil.
	Serving() error
	// CheckInvite returns why this single server cannot get others, or nil.
	CheckInvite() error
	// CheckEmpty returns why this single server cannot join a cluster, or nil.
	CheckEmpty(context.Context) error
	// CheckTier returns an error unless this machine can use the cluster's object store.
	CheckTier(context.Context, Tier, block.ClusterID, block.StoreID) error
	// Expose makes the nodes and the gateway of a single server serve its new ports.
	Expose() error
	// Drain, CanStop and CanRestart are those of the gateway's API.
	Drain(ctx context.Context, nodes []block.NodeID, undo, dryRun bool) error
	CanStop(context.Context, []block.NodeID) error
	CanRestart(context.Context, []block.NodeID) error
	// Rescue calls fn with a client of the nodes that a store lists. It needs no gateway.
	Rescue(ctx context.Context, s meta.Store, fn func(rescue.Cluster) error) error
}

// Member is a server's part in its cluster.
type Member struct {
	cfg Config
	log *slog.Logger
	dir string

	saving  sync.Mutex // orders changes of current, and of the files
	current atomic.Pointer[savedState]
	// changing lets one invitation, join, removal or rescue run at a time.
	changing sync.Mutex

	store *meta.Etcd
	// ports is nil on a single server.
	ports atomic.Pointer[Ports]
	local localEtcd
	peers peerTable
	disk  diskWatch
	// linkBusy is for linkReport.Busy.
	linkBusy atomic.Bool

	troubles sync.Map // by task: why its last round failed
	clients  clientNotes
	stopping atomic.Int32 // a stopStage

	life    context.Context
	end     context.CancelFunc
	running sync.WaitGroup
}

// Open reads a server's state. It fails with kind Denied if the server was removed from its cluster.
func Open(cfg Config) (*Member, error) {
	m := &Member{cfg: cfg, log: cfg.Log, dir: filepath.Join(cfg.Data, enroll.MemberDir)}
	s, err := loadState(m.dir, m.log)
	if err != nil {
		return nil, err
	}
	if s.Removed != "" {
		return nil, m.refused(s.Removed)
	}
	if s.Self.ID != "" && cfg.Nodes != s.Self.Nodes {
		return nil, block.Errorf(block.Invalid,
			"--nodes %d: a server of a cluster keeps its number of nodes, %d; add disks with --disk, or servers with `firn invite`",
			cfg.Nodes, s.Self.Nodes)
	}
	m.current.Store(&s)
	m.life, m.end = context.WithCancel(context.Background())
	return m, nil
}

// Joined reports whether the server has invited or joined others.
func (m *Member) Joined() bool { return m.Self().ID != "" }

// Self returns this server. That of a single server has no ID and no address.
func (m *Member) Self() enroll.Server {
	if s := m.state().Self; s.ID != "" {
		return s
	}
	return enroll.Server{Number: 1, Host: hostName(), Nodes: m.cfg.Nodes}
}

// Cluster returns the id of the cluster that the server has joined.
func (m *Member) Cluster() block.ClusterID { return m.state().Cluster }

// Tier returns the server's own tier, or else the one that it took over when it joined.
func (m *Member) Tier() Tier {
	if m.cfg.Tier.URL != "" {
		return m.cfg.Tier
	}
	return m.state().Tier
}

// Ports returns nil on a single server.
func (m *Member) Ports() *Ports { return m.ports.Load() }

// Start starts etcd, and returns the cluster's store. That of a single server answers at once. That of a cluster
// answers when a majority runs.
func (m *Member) Start(ctx context.Context) (*meta.Etcd, error) {
	if !m.Joined() {
		e, err := etcd.Open(ctx, etcd.Config{Dir: m.etcdDir(0), Log: m.log, Failed: m.cfg.Stop})
		if err != nil {
			return nil, err
		}
		m.local.server, m.store = e, e.Connect()
		return m.store, nil
	}
	m.store = meta.ManagedEtcd()
	addr, err := currentAddress(ctx, m.cfg.Address, m.Self().Addr)
	if err != nil {
		return nil, err
	}
	if err := m.checkOriginal(ctx); err != nil {
		return nil, err
	}
	listeners, err := listen(addr, m.cfg.Nodes)
	if err != nil {
		return nil, err
	}
	if err := m.save(func(s *savedState) error { s.Self.Addr = addr; return nil }); err != nil {
		closeAll(listeners)
		return nil, err
	}
	return m.store, m.activate(listeners)
}

// activate takes over the listeners, and starts the background tasks.
func (m *Member) activate(listeners []net.Listener) error {
	p, err := m.openPorts(listeners)
	if err != nil {
		closeAll(listeners)
		return err
	}
	m.ports.Store(p)
	if err := address.Doubt(m.life, m.Self().Addr.Host()); err != nil {
		m.log.Warn("other servers may not always reach this one", "err", err)
	}
	if err := m.followAddresses(); err != nil {
		return err
	}
	m.local.replace(nil, 0) // a single server's etcd starts again, with ports
	// The first hello must have the raised clock, or a copy from before this start passes for the original (M3).
	keepFiles := m.keepFiles()
	_ = keepFiles(m.life) // repeated and reported below
	m.serveMembership(p)
	m.repeat("greet the other servers", func(ctx context.Context) error { m.guideStore(m.greetAll(ctx)); return nil })
	m.repeat("test its links", m.testLinks())
	m.repeat("follow the servers that have moved", m.findMoved)
	m.repeat("use its address", m.checkOwnAddress)
	m.repeat("store its state and renew its certificate", keepFiles)
	m.repeat("run its member of etcd", m.keepEtcd)
	m.repeat("trust its member of etcd", m.doubtEtcd)
	m.repeat("list its clients in etcd", m.keepClients())
	m.repeat("copy etcd", m.keepCopy())
	m.repeat("choose the voters of etcd", m.lead)
	m.repeat("pass on the lead of etcd", m.passLead())
	return nil
}

// troubleAfter is how long a task must fail before that is reported.
const troubleAfter = 15 * time.Second

// repeat runs a task until the server stops. Its name completes "this server cannot".
func (m *Member) repeat(name string, task func(context.Context) error) {
	m.running.Go(func() {
		for worked := time.Now(); m.life.Err() == nil && m.state().Removed == ""; {
			if err := task(m.life); err == nil {
				worked = time.Now()
				m.troubles.Delete(name)
			} else if time.Since(worked) < troubleAfter || m.life.Err() != nil {
				m.log.Debug("a task of this server has failed", "part", name, "err", err)
			} else if _, known := m.troubles.Swap(name, err); !known {
				m.log.Warn("a task of this server keeps failing; it is tried until it works", "part", name, "err", err)
			}
			select {
			case <-time.After(tickEvery):
			case <-m.life.Done():
			}
		}
	})
}

// answerTime lets the answer to a command leave, before the server stops because of that command.
const answerTime = time.Second

func (m *Member) stopSoon(why error) { time.AfterFunc(answerTime, func() { m.cfg.Stop(why) }) }

// Close stops the tasks and etcd. If ctx ends while etcd still starts, that is left to the end of the process.
func (m *Member) Close(ctx context.Context) error {
	m.end()
	closed := make(chan error, 1)
	go func() {
		m.changing.Lock()
		defer m.changing.Unlock()
		m.running.Wait()
		var err error
		if m.store != nil {
			err = m.store.Close()
		}
		m.local.replace(nil, 0)
		if p := m.Ports(); p != nil {
			p.caller.Close()
			closeAll(p.listeners)
		}
		closed <- err
	}()
	select {
	case err := <-closed:
		return err
	case <-ctx.Done():
		return block.Wrap(block.Unavailable, ctx.Err(), "the embedded etcd waits for another server")
	}
}
