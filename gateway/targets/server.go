// Package targets serves the volumes of a gateway over iSCSI. It decides which volumes are LUNs of
// which targets, who may log in to them, and at which gateway a volume is active.
//
// A volume may have sessions at several gateways. It is active at the gateway that has it attached
// and standby at the others. The gateways hand it over when an initiator orders that.
package targets

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/loop"
	"firn.io/firn/iscsi"
)

// Config configures a gateway's iSCSI server.
type Config struct {
	Log *slog.Logger
	// ID is the gateway's id. Tag is its portal group tag.
	ID      string
	Tag     uint16
	Store   meta.Store
	Loop    *loop.System
	Gateway *gateway.Gateway
	// Others is used to notify a volume's owner of changed reservations.
	Others *peers.Others
	// Gate admits the initiators. The caller registers the Server with it.
	Gate *access.Gate

	// Listener belongs to the server from Accept on. If Portal is set, discovery reports it instead
	// of the listener's address.
	Listener net.Listener
	Portal   string
	// Automatic offers each volume that is not closed as a target of its own.
	Automatic bool
	// NBDRules means that the gateway runs with --nbd-allow, which closes all volumes.
	NBDRules bool
	// Sessions is the maximum number of concurrent sessions.
	Sessions int
}

// New returns a server for the gateway's volumes, which runs until stop is called. Initiators wait
// until Accept is called.
func New(ctx context.Context, cfg Config) (targets *Server, stop func(context.Context) error) {
	view := &iscsiView{self: cfg.ID, tag: cfg.Tag, store: cfg.Store}
	targets = &Server{log: cfg.Log, gateway: cfg.Gateway, store: cfg.Store, view: view, others: cfg.Others,
		gate: cfg.Gate, auto: cfg.Automatic, nbdRules: cfg.NBDRules, config: newTargetConfig(cfg.Store),
		listener: cfg.Listener, units: map[block.VolumeID]*sharedUnit{}, dropped: map[string]block.VolumeID{}}
	targets.enter = targets.attach
	view.volumeChanged, view.admissionChanged = targets.volumeChanged, targets.config.again
	cfg.Gateway.FollowOwners(targets.ownerChanged)
	stopView := view.start(ctx, cfg.Loop)
	opt := iscsi.Options{Log: cfg.Log, Tag: cfg.Tag, OtherPortals: view.portals, MaxSessions: cfg.Sessions,
		Refused: targets.refused}
	if cfg.Portal != "" {
		opt.Portals = []string{cfg.Portal}
	}
	server := iscsi.NewServer(targets, opt)
	targets.server = server
	stopFollowing, stopWatching := targets.follow(cfg.Loop), targets.watchCutOff()
	return targets, func(ctx context.Context) error {
		stopFollowing()
		stopWatching()
		err := daemon.StopClients(ctx, cfg.Log, "iSCSI", server.Shutdown)
		targets.serving.Wait()
		stopView()
		return err
	}
}

// Accept begins to serve initiators. If the server ends before it is stopped, it passes the reason
// to failed. v may be nil.
func (v *Server) Accept(failed func(error)) {
	if v == nil {
		return
	}
	v.serving.Go(func() {
		if err := v.server.Serve(v.listener); !errors.Is(err, iscsi.ErrServerClosed) {
			failed(block.Wrap(block.Unavailable, err, "iSCSI server"))
		}
	})
}

// Server offers the targets that users have created and, if Config.Automatic is set, one target for each volume
// that is in none of them (automatic.go). The sessions of a volume share one unit. Some methods accept a nil
// receiver, which stands for a gateway without iSCSI.
type Server struct {
	log     *slog.Logger
	gateway *gateway.Gateway
	store   meta.Store
	view    *iscsiView
	others  *peers.Others
	gate    *access.Gate
	server  *iscsi.Server
	auto    bool
	config  *targetConfig
	// nbdRules is Config.NBDRules.
	nbdRules bool

	listener net.Listener
	serving  sync.WaitGroup
	// enter returns a LUN for a session. Tests replace it.
	enter func(context.Context, meta.ISCSILUN) (iscsi.LUN, error)
	// These fields count changes of a volume's active gateway. implicit: it became active here because no gateway
	// had it. explicit: SET TARGET PORT GROUPS moved it here. handedOver: that command moved it to another gateway.
	implicit, explicit, handedOver atomic.Uint64

	mu    sync.Mutex
	units map[block.VolumeID]*sharedUnit
	// dropped has the targets that take no logins, each with a volume that the gateway is cut off from.
	dropped map[string]block.VolumeID
	// onlyHere counts, for each target in use, the surveys in a row that have found no session at another gateway.
	onlyHere map[string]int
}

// share returns the volume's unit for one session. The unit is standby if another gateway has the
// volume, and otherwise active. release ends the session's use.
func (v *Server) share(ctx context.Context, g block.Geometry) (*sharedUnit, error) {
	if err := v.gate.AwaitBacklog(ctx, g.ID, access.ISCSILogin); err != nil {
		return nil, err
	}
	u := v.use(g.ID, nil)
	if u == nil {
		// This reads the metadata store, so it must not hold mu: the loop takes mu, and the I/O of
		// all volumes depends on the loop.
		made, err := v.newUnit(ctx, g)
		if err != nil {
			return nil, err
		}
		if u = v.use(g.ID, made); u != made { // another session was faster
			made.shut()
		} else if err := u.refreshGeometry(ctx); err != nil {
			v.release(u)
			return nil, err
		}
	}
	if err := u.settle(ctx); err != nil {
		v.release(u)
		return nil, err
	}
	return u, nil
}

// use adds one session to the use count of the volume's unit, and returns the unit. If the volume has no unit yet,
// it installs the new unit passed as "made". If that is nil too, it returns nil.
func (v *Server) use(id block.VolumeID, made *sharedUnit) *sharedUnit {
	v.mu.Lock()
	defer v.mu.Unlock()
	u := v.units[id]
	if u == nil && made != nil {
		u = made
		v.units[id] = u
		u.start()
	}
	if u != nil {
		u.uses++
	}
	return u
}

func (v *Server) release(u *sharedUnit) {
	v.mu.Lock()
	u.uses--
	last := u.uses == 0
	if last {
		delete(v.units, u.id)
	}
	v.mu.Unlock()
	if last {
		u.close()
	}
}

// find returns the unit of a volume that has sessions here, or nil. v may be nil.
func (v *Server) find(id block.VolumeID) *sharedUnit {
	if v == nil {
		return nil
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.units[id]
}

func (v *Server) ownerChanged(id block.VolumeID) {
	if u := v.find(id); u != nil {
		u.ownerChanged()
	}
}

func (v *Server) volumeChanged(g block.Geometry) {
	if u := v.find(g.ID); u != nil {
		u.known(g)
	}
}

// Disconnect implements access.Frontend. If a host has ordered another gateway to take the volume, its sessions
// stay and become standby.
func (v *Server) Disconnect(ctx context.Context, id block.VolumeID, r gateway.Release) (int, error) {
	switch u := v.find(id); {
	case u == nil:
	case r.Cause == gateway.Forced:
		return v.server.Disconnect(ctx, u.unit)
	case r.Cause == gateway.Ordered:
		v.handedOver.Add(1)
		u.retire(ctx)
	}
	return 0, nil
}

// AwaitBacklog implements access.Frontend. Running commands have reached the volume, so nothing has to be waited for.
func (v *Server) AwaitBacklog(_ context.Context, id block.VolumeID, before access.Step) error {
	if before == access.ISCSIChange {
		return nil
	}
	if u := v.find(id); u != nil {
		v.server.HoldBacklog(u.unit)
	}
	return nil
}

// ReloadReservations makes the volume's sessions obey the current reservations. v may be nil.
func (v *Server) ReloadReservations(ctx context.Context, id block.VolumeID) error {
	if u := v.find(id); u != nil {
		return u.unit.ReloadReservations(ctx, nil)
	}
	return nil
}

// Withdrawn returns how many sessions were ended here because their access was withdrawn. v may be
// nil.
func (v *Server) Withdrawn() uint64 {
	if v == nil {
		return 0
	}
	return v.server.Stats().Withdrawn
}

// Automatic reports whether volumes that are in no target are offered as targets of their own. v
// may be nil.
func (v *Server) Automatic() bool { return v != nil && v.auto && !v.nbdRules }

// Sessions returns the sessions of all targets. v may be nil.
func (v *Server) Sessions() []iscsi.SessionInfo {
	if v == nil {
		return nil
	}
	return v.server.Sessions()
}

// Rivals are machines that use the same initiator name.
type Rivals = iscsi.Rivals

// Initiators describes the initiators of a gateway.
type Initiators struct {
	// Sessions is the number of sessions that are logged in to a target. MaxSessions is the limit on that number.
	Sessions, MaxSessions int
	Rivals                []Rivals
}

// Initiators returns the state of this gateway's initiators. v may be nil.
func (v *Server) Initiators() Initiators {
	if v == nil {
		return Initiators{}
	}
	st := v.server.Stats()
	return Initiators{st.Entered, st.MaxSessions, v.server.Rivals()}
}

// CloseSession ends a session and reports whether it existed. It waits until the session's tasks
// have ended, or until ctx ends.
func (v *Server) CloseSession(ctx context.Context, tsih uint16) (bool, error) {
	return v.server.CloseSession(ctx, tsih)
}

// reservationStore keeps a volume's persistent reservations in the cluster's metadata. It is a
// scsi.Store.
type reservationStore struct {
	store meta.Store
	id    block.VolumeID
	// snapshot is set if id is a snapshot. A snapshot has no reservations: no single gateway could enforce them.
	snapshot bool
}

// Load implements scsi.Store.
func (r reservationStore) Load(ctx context.Context) ([]byte, int64, error) {
	text, at, err := meta.Reservations(ctx, r.store, r.id)
	return text, int64(at), err
}

// Save implements scsi.Store.
func (r reservationStore) Save(ctx context.Context, text []byte, version int64) (int64, error) {
	if r.snapshot {
		return 0, block.Errorf(block.ReadOnly, "a snapshot takes no persistent reservations")
	}
	at, err := meta.PutReservations(ctx, r.store, r.id, text, meta.Revision(version))
	return int64(at), err
}

var (
	iscsiSessions   = daemon.Describe("iscsi_sessions", "iSCSI sessions.")
	iscsiLogins     = daemon.Describe("iscsi_logins_total", "Logins, by result.", "result")
	iscsiCommands   = daemon.Describe("iscsi_commands_total", "SCSI commands.")
	iscsiInline     = daemon.Describe("iscsi_inline_total", "Commands answered from memory at once.")
	iscsiConditions = daemon.Describe("iscsi_conditions_total", "Commands that ended with a status other than GOOD.")
	iscsiBytes      = daemon.Describe("iscsi_bytes_total", "Bytes of data, as the initiator sees them.", "direction")
	iscsiDenied     = daemon.Describe("iscsi_denied_logins_total", "Logins that were answered with an error, by reason.",
		"reason")
	iscsiWithdrawn = daemon.Describe("iscsi_withdrawn_sessions_total",
		"Sessions ended because their access was withdrawn by command.")
	iscsiAborted   = daemon.Describe("iscsi_aborted_total", "Tasks ended by task management.")
	iscsiActivated = daemon.Describe("iscsi_activated_total",
		"Volumes that became active/optimized here, because nobody had them (implicit) or by SET TARGET PORT GROUPS (explicit).", "cause")
	iscsiHandedOver = daemon.Describe("iscsi_handed_over_total",
		"Volumes given to another gateway by SET TARGET PORT GROUPS there.")
	iscsiUnits    = daemon.Describe("iscsi_units", "Volumes that have sessions here, by access state.", "state")
	iscsiRejected = daemon.Describe("iscsi_rejected_total", "PDUs answered with Reject.")
)

// count returns how many units are active here, and how many are standby.
func (v *Server) count() (active, standby int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, u := range v.units {
		if u.now.Load() != nil {
			active++
		}
	}
	return active, len(v.units) - active
}

// Metrics returns the metrics of the server and of the targets that users have created. If v is nil, there are
// no metrics.
func (v *Server) Metrics() daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		if v == nil {
			return
		}
		emitTargets(emit, v.config.latest())
		server := v.server
		active, standby := v.count()
		emit(iscsiUnits, prometheus.GaugeValue, float64(active), "active")
		emit(iscsiUnits, prometheus.GaugeValue, float64(standby), "standby")
		emit(iscsiActivated, prometheus.CounterValue, float64(v.implicit.Load()), "implicit")
		emit(iscsiActivated, prometheus.CounterValue, float64(v.explicit.Load()), "explicit")
		emit(iscsiHandedOver, prometheus.CounterValue, float64(v.handedOver.Load()))
		s := server.Stats()
		emit(iscsiSessions, prometheus.GaugeValue, float64(s.Sessions))
		emit(iscsiLogins, prometheus.CounterValue, float64(s.Logins), "ok")
		emit(iscsiLogins, prometheus.CounterValue, float64(s.FailedLogins), "failed")
		emit(iscsiLogins, prometheus.CounterValue, float64(s.Redirected), "redirected")
		emit(iscsiCommands, prometheus.CounterValue, float64(s.Commands))
		emit(iscsiInline, prometheus.CounterValue, float64(s.Inline))
		emit(iscsiConditions, prometheus.CounterValue, float64(s.Conditions))
		emit(iscsiBytes, prometheus.CounterValue, float64(s.InBytes), "in")
		emit(iscsiBytes, prometheus.CounterValue, float64(s.OutBytes), "out")
		for _, why := range iscsi.Denials {
			emit(iscsiDenied, prometheus.CounterValue, float64(s.Denied[why]), string(why))
		}
		emit(iscsiWithdrawn, prometheus.CounterValue, float64(s.Withdrawn))
		emit(iscsiAborted, prometheus.CounterValue, float64(s.Aborted))
		emit(iscsiRejected, prometheus.CounterValue, float64(s.Rejected))
	}
}
