package targets

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/iscsi"
)

const (
	// configTime is how long a login waits for the configuration to be read. After that the last known
	// configuration is used, so that initiators can log in again while etcd is unavailable (rule F4).
	configTime = 2 * time.Second
	// enterLUNTime limits how long it takes to attach one LUN for a session. The login waits for
	// that.
	enterLUNTime = 8 * time.Second
	// reviewTime limits one review of all sessions.
	reviewTime = 30 * time.Second
	// retryTime is the pause before the next attempt to attach LUNs or to read the targets.
	retryTime = 3 * time.Second
)

// targetConfig is the iSCSI configuration (targets, rules, accounts) as it was last read.
type targetConfig struct {
	store meta.Store
	// turn is a semaphore of capacity 1. Only its holder may read the configuration from store.
	turn chan struct{}
	// lacking is signaled when sessions need another review after a pause.
	lacking chan struct{}
	// away is set if the last call of now got no answer from etcd.
	away atomic.Bool

	mu    sync.Mutex
	known *meta.ISCSIConfig
	// begun is the number of configuration reads started so far. The field "read" is the sequence number of the one
	// whose result is in t.known.
	begun, read uint64
}

func newTargetConfig(store meta.Store) *targetConfig {
	return &targetConfig{store: store, turn: make(chan struct{}, 1), lacking: make(chan struct{}, 1)}
}

// load returns a configuration whose read began after load was called. Anybody who can reach the port can cause a
// load, so concurrent calls share their reads.
func (t *targetConfig) load(ctx context.Context) (*meta.ISCSIConfig, error) {
	t.mu.Lock()
	before := t.begun
	t.mu.Unlock()
	select {
	case t.turn <- struct{}{}:
		defer func() { <-t.turn }()
	case <-ctx.Done():
		return nil, block.Wrap(block.Unavailable, ctx.Err(), "read the iSCSI targets")
	}
	t.mu.Lock()
	if t.read > before {
		defer t.mu.Unlock()
		return t.known, nil
	}
	t.begun++
	number := t.begun
	t.mu.Unlock()
	c, err := meta.LoadISCSI(ctx, t.store)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.known, t.read = c, number
	return c, nil
}

// again schedules another review of the sessions, after retryTime.
func (t *targetConfig) again() {
	select {
	case t.lacking <- struct{}{}:
	default: // a review is already pending
	}
}

// latest returns the configuration as last read, or nil.
func (t *targetConfig) latest() *meta.ISCSIConfig {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.known
}

// now reads the configuration. While etcd is unavailable, it returns the configuration as last read.
func (t *targetConfig) now(ctx context.Context) (*meta.ISCSIConfig, error) {
	ctx, cancel := context.WithTimeout(ctx, configTime)
	defer cancel()
	c, err := t.load(ctx)
	if t.away.Store(err != nil); err == nil {
		return c, nil
	}
	if c = t.latest(); c != nil && (block.KindOf(err) == block.Unavailable || ctx.Err() != nil) {
		return c, nil
	}
	return nil, err
}

// List implements iscsi.Targets. It returns the targets that admit the initiator, and the automatic
// targets, as far as it may see their volumes.
func (v *Server) List(ctx context.Context, who iscsi.Initiator) ([]string, error) {
	c, err := v.config.now(ctx)
	if err != nil {
		return nil, err
	}
	var names []string
	caller := v.caller(who, "")
	for name, t := range c.Targets {
		if luns, ok := t.Admits(who.Name, who.Addr.Addr()); ok && v.allowsAny(ctx, caller, authz.See, luns) {
			names = append(names, name)
		}
	}
	if v.auto {
		more, err := v.automaticNames(ctx, c, caller)
		if err != nil {
			return nil, err
		}
		names = append(names, more...)
	}
	slices.Sort(names)
	return names, nil
}

func isSnapshot(g block.Geometry) bool {
	_, _, is := meta.CutSnapshotName(g.Name)
	return is
}

// Access implements iscsi.Targets.
func (v *Server) Access(ctx context.Context, target string, who iscsi.Initiator) (iscsi.Access, error) {
	if err := v.checkNotDropped(target); err != nil {
		return iscsi.Access{}, err
	}
	c, err := v.config.now(ctx)
	if err != nil {
		return iscsi.Access{}, err
	}
	if target == "" {
		return proof(c, &c.Discovery, meta.ISCSIDiscovery)
	}
	t := c.Targets[target]
	if t == nil {
		_, err := v.findAutomatic(ctx, c, v.caller(who, target), target)
		return iscsi.Access{}, err
	}
	luns, err := admitted(t, who)
	if err == nil && !t.CHAP { // before the login can replace another one's session
		err = v.mayEnter(ctx, c, v.caller(who, target), luns)
	}
	if err != nil {
		return iscsi.Access{}, err
	}
	return proof(c, &t.ISCSIAuth, target)
}

// admitted returns the LUNs that an initiator sees, or an error if it may not enter.
func admitted(t *meta.ISCSITarget, who iscsi.Initiator) ([]meta.ISCSILUN, error) {
	luns, ok := t.Admits(who.Name, who.Addr.Addr())
	if !ok {
		return nil, block.Errorf(block.Denied,
			"no rule of target %s admits initiator %q at %s: add one with `firn iscsi acl add`",
			t.Name, who.Name, who.Addr.Addr())
	}
	return luns, nil
}

// proof returns the CHAP accounts with which initiators must authenticate, according to auth.
func proof(c *meta.ISCSIConfig, auth *meta.ISCSIAuth, where string) (a iscsi.Access, err error) {
	if !auth.CHAP {
		return a, nil
	}
	for _, name := range auth.Accounts {
		if account := c.Accounts[name]; account != nil {
			a.Accounts = append(a.Accounts, iscsi.Account{Name: name, Secret: account.Secret.Reveal()})
		}
	}
	if len(a.Accounts) == 0 {
		return a, block.Errorf(block.Denied,
			"%s requires CHAP but has no account: assign one with `firn iscsi account assign`", where)
	}
	if m := c.Accounts[auth.Mutual]; m != nil {
		a.Mutual = &iscsi.Account{Name: m.Name, Secret: m.Secret.Reveal()}
	}
	return a, nil
}

// Open implements iscsi.Targets.
func (v *Server) Open(ctx context.Context, target string, who iscsi.Initiator) (*iscsi.Target, error) {
	c, err := v.config.now(ctx)
	if err != nil {
		return nil, err
	}
	e := &targetUse{v: v, target: target, who: who, caller: v.caller(who, target), made: c.Targets[target] != nil}
	if !e.made {
		if e.volume, err = v.findAutomatic(ctx, c, e.caller, target); err != nil {
			return nil, err
		}
	}
	if e.made && c.Targets[target].Redirect {
		wanted, err := e.wanted(ctx, c)
		if err != nil {
			return nil, err
		}
		// Snapshots need no redirect, because every gateway serves them.
		wanted = slices.DeleteFunc(slices.Clone(wanted), func(l meta.ISCSILUN) bool { return c.Snapshots[l.Volume] })
		if portal := v.elsewhere(wanted); portal != "" {
			return nil, &iscsi.MovedError{Portal: portal}
		}
	}
	luns, err := e.review(ctx, c, nil)
	if err != nil {
		return nil, err
	}
	return &iscsi.Target{Name: target, LUNs: luns, Close: func() {}, Away: e.isAway,
		Review: func(ctx context.Context, now []iscsi.LUN) ([]iscsi.LUN, error) {
			return e.review(ctx, v.config.latest(), now)
		}}, nil
}

// elsewhere returns the portal of the gateway that owns the first of luns, if all of luns are owned by other
// gateways. Otherwise it returns "". Redirects cannot loop: the gateway at that portal owns at least one of the
// LUNs, so it does not redirect again.
func (v *Server) elsewhere(luns []meta.ISCSILUN) (portal string) {
	for i, l := range luns {
		owner, here := v.gateway.Owner(l.Volume), v.find(l.Volume)
		if owner == "" || here != nil && here.now.Load() != nil {
			return ""
		}
		if g, live := v.view.gateway(owner); i == 0 && live {
			portal = g.ISCSI
		}
	}
	return portal
}

// targetUse is a session's use of a target.
type targetUse struct {
	v      *Server
	target string
	who    iscsi.Initiator
	caller access.Caller
	// made is true if a user created the target. Otherwise the target is automatic, and the field "volume"
	// identifies the volume that it serves.
	made   bool
	volume block.VolumeID
	// due holds the numbers of all LUNs that the session should see, including those that could not
	// be attached yet.
	due atomic.Pointer[[]uint16]
}

// isAway implements iscsi.Target's Away.
func (e *targetUse) isAway(number uint16) bool {
	due := e.due.Load()
	return due != nil && slices.Contains(*due, number)
}

// wanted returns the LUNs that c has for the session, unless it may read none of them.
func (e *targetUse) wanted(ctx context.Context, c *meta.ISCSIConfig) ([]meta.ISCSILUN, error) {
	luns, err := e.configured(c)
	if err != nil {
		return nil, err
	}
	return luns, e.v.mayEnter(ctx, c, e.caller, luns)
}

func (e *targetUse) configured(c *meta.ISCSIConfig) ([]meta.ISCSILUN, error) {
	if !e.made {
		return []meta.ISCSILUN{{Number: 0, Volume: e.volume}}, automatic(c, e.target, e.volume)
	}
	t, err := c.Target(e.target)
	if err != nil {
		return nil, err
	}
	if t.CHAP && !slices.Contains(t.Accounts, e.who.User) {
		return nil, block.Errorf(block.Denied, "account %q may not (or no longer) log in to target %s",
			e.who.User, e.target)
	}
	return admitted(t, e.who)
}

// review implements iscsi.Target's Review. It leaves out a LUN that cannot be attached now, and retries it
// later. But if a new session would then have no LUN at all, review fails.
func (e *targetUse) review(ctx context.Context, c *meta.ISCSIConfig, now []iscsi.LUN) ([]iscsi.LUN, error) {
	wanted, err := e.permitted(ctx, c)
	if err != nil {
		return nil, err
	}
	luns, failures := make([]iscsi.LUN, len(wanted)), make([]error, len(wanted))
	var opening sync.WaitGroup
	for i, w := range wanted {
		at := slices.IndexFunc(now, func(l iscsi.LUN) bool {
			return l.Number == w.Number && l.Unit.Device().Geometry().ID == w.Volume
		})
		if at >= 0 {
			luns[i] = now[at]
			continue
		}
		opening.Go(func() { luns[i], failures[i] = e.open(ctx, w) })
	}
	opening.Wait()
	var first error
	var due []uint16
	for i, err := range failures {
		if !errors.Is(err, block.NotFound) && !errors.Is(err, block.Denied) {
			due = append(due, wanted[i].Number)
		}
		if err != nil {
			first = err
			e.v.log.Warn("a LUN is missing until its volume can be attached", "target", e.target,
				"lun", wanted[i].Number, "uuid", wanted[i].Volume, "initiator", e.who.Name, "err", err)
		}
	}
	e.due.Store(&due)
	luns = slices.DeleteFunc(luns, func(l iscsi.LUN) bool { return l.Unit == nil })
	if first == nil {
		return luns, nil
	}
	if len(luns) == 0 && len(now) == 0 {
		return nil, first
	}
	e.v.config.again()
	return luns, nil
}

// attach returns a LUN for one session. Its unit, which the volume's sessions share, is active or
// standby. It is the usual value of Server.enter.
func (v *Server) attach(ctx context.Context, l meta.ISCSILUN) (iscsi.LUN, error) {
	ctx, cancel := context.WithTimeout(ctx, enterLUNTime)
	defer cancel()
	g, err := v.gateway.Find(ctx, l.Volume.String())
	if err != nil {
		return iscsi.LUN{}, err
	}
	if g.ID != l.Volume {
		return iscsi.LUN{}, block.Errorf(block.NotFound,
			"volume %s is gone, or another volume has its id as a name: rename that one", l.Volume)
	}
	u, err := v.share(ctx, g)
	if err != nil {
		return iscsi.LUN{}, err
	}
	return iscsi.LUN{Number: l.Number, Unit: u.unit, Close: func() { v.release(u) }}, nil
}

// Review reads the configuration and applies it to all sessions. v may be nil, for a gateway
// without iSCSI.
func (v *Server) Review(ctx context.Context) error {
	if v == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, reviewTime)
	defer cancel()
	if _, err := v.config.load(ctx); err != nil {
		return err
	}
	return v.server.Review(ctx)
}

// follow applies each change of the configuration to the sessions, whichever gateway made it, until
// stop is called.
func (v *Server) follow(l *loop.System) (stop func()) {
	wake := make(chan struct{}, 1)
	var stopWatch func()
	l.Call(func() {
		stopWatch = v.store.Watch(l, meta.ISCSIPrefix, func(meta.Notice) {
			select {
			case wake <- struct{}{}:
			default: // a review is due already
			}
		})
	})
	ctx, cancel := context.WithCancel(context.Background())
	over := make(chan struct{})
	go func() {
		defer close(over)
		var again <-chan time.Time
		granted := v.gate.Guard().Changed()
		for {
			select {
			case <-ctx.Done():
				return
			case <-v.config.lacking:
				if again == nil {
					again = time.After(retryTime)
				}
				continue
			case <-granted: // sessions may gain LUNs; the gate sees to those that lose some
				granted = v.gate.Guard().Changed()
				v.config.again()
				continue
			case <-wake:
			case <-again:
				again = nil
			}
			if err := v.Review(ctx); err != nil && ctx.Err() == nil {
				v.log.Warn("cannot apply the configuration of iSCSI targets to the sessions; trying again", "err", err)
				v.config.again()
			}
		}
	}()
	return func() {
		l.Call(stopWatch)
		cancel()
		<-over
	}
}
