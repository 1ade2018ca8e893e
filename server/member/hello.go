package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/server/etcd"
)

const (
	// helloTime is how long a server may take to answer before it counts as down.
	helloTime = 3 * time.Second
	// clockEvery is how often a server raises its clock. A copy of its folder that is older is recognized (M3).
	clockEvery = 10 * time.Second
)

// hello is what servers tell each other every second, as request and as response. It needs no etcd.
type hello struct {
	ID      string         `json:"id"`
	Addr    enroll.Address `json:"addr"`
	Version string         `json:"version"`
	Roster  enroll.Roster  `json:"roster"`
	// Asking means that the sender has not started yet, and may be a copy. Nothing that it says is recorded.
	Asking bool `json:"asking,omitzero"`
	// Clock is the sender's. In a response, Seen is the last one that it has heard from the caller's ID.
	Clock uint64 `json:"clock"`
	Seen  uint64 `json:"seen,omitzero"`

	Serving  bool        `json:"serving"`
	Etcd     etcd.Status `json:"etcd"`
	Stopping stopStage   `json:"stopping,omitzero"`
	// Copied is when the sender last copied etcd, in seconds since 1970.
	Copied   int64    `json:"copied,omitzero"`
	Troubles []string `json:"troubles,omitempty"`
}

// peerState is what is known about a server.
type peerState struct {
	hello // the last one
	// up means that it has answered the last greeting.
	up bool
	// worked is when its member of etcd was last known to work, or when this process first heard of the server.
	worked time.Time
	// called is when it last greeted this server.
	called time.Time
}

func (p peerState) lost() bool { return time.Since(p.worked) > lostAfter }

// peerTable holds the state of the other servers, by ID.
type peerTable struct {
	mu  sync.Mutex
	all map[string]*peerState
}

func (t *peerTable) update(id string, change func(*peerState)) peerState {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.all == nil {
		t.all = map[string]*peerState{}
	}
	if t.all[id] == nil {
		t.all[id] = &peerState{worked: time.Now()}
	}
	change(t.all[id])
	return *t.all[id]
}

// serverView is an entry of the roster, with what the server itself has said.
type serverView struct {
	enroll.Server
	heard peerState
}

// servers returns the roster. Each server has the address that it last gave, since it cannot change the roster before
// the others reach it.
func (m *Member) servers() (out []serverView) {
	s := m.state()
	all := s.Roster.Servers
	if s.Self.ID == "" {
		all = []enroll.Server{m.Self()}
	}
	for _, one := range all {
		v := serverView{Server: one}
		if one.ID == s.Self.ID {
			v.heard = peerState{hello: m.hello(), up: true, worked: time.Now()}
		} else {
			v.heard = m.peers.update(one.ID, func(*peerState) {})
		}
		if v.heard.Addr != "" {
			v.Addr = v.heard.Addr
		}
		out = append(out, v)
	}
	return out
}

func (m *Member) hello() hello {
	s := m.state()
	h := hello{ID: s.Self.ID, Addr: s.Self.Addr, Version: m.cfg.Version, Roster: s.Roster, Clock: s.Clock,
		Serving: m.cfg.Host.Serving() == nil && !s.Fresh, Etcd: m.local.status(s.Roster.Etcd),
		Stopping: stopStage(m.stopping.Load())}
	if at := m.copied(); !at.IsZero() {
		h.Copied = at.Unix()
	}
	for task, err := range m.troubles.Range {
		h.Troubles = append(h.Troubles, fmt.Sprintf("%s: %s", task, err))
	}
	slices.Sort(h.Troubles)
	return h
}

// each calls fn for all servers at once, and returns the first error in their order.
func each(all []serverView, fn func(serverView) error) error {
	errs := make([]error, len(all))
	var calls sync.WaitGroup
	for i, s := range all {
		calls.Go(func() { errs[i] = fn(s) })
	}
	calls.Wait()
	return cmp.Or(errs...)
}

// greetAll greets the other servers, and returns all servers as they are then.
func (m *Member) greetAll(ctx context.Context) []serverView {
	p, mine := m.Ports(), m.hello()
	if p == nil {
		return m.servers()
	}
	limited, cancel := context.WithTimeout(ctx, helloTime)
	defer cancel()
	_ = each(m.servers(), func(s serverView) error {
		if s.ID == mine.ID {
			return nil
		}
		var theirs hello
		err := p.caller.Call(limited, s.Addr, pathHello, mine, &theirs)
		if err == nil {
			m.adopt(theirs.Roster)
		} else if ctx.Err() != nil {
			return nil // that says nothing about the server
		}
		m.peers.update(s.ID, func(p *peerState) {
			if p.up = err == nil && theirs.ID == s.ID; p.up {
				if p.hello = theirs; theirs.Etcd.Working {
					p.worked = time.Now()
				}
			}
		})
		return nil
	})
	return m.servers()
}

// answerHello also answers a server that was removed, which so learns of it. What that one says is ignored.
func (m *Member) answerHello(_ context.Context, who enroll.Identity, theirs hello) (hello, error) {
	if who.Role != enroll.RoleServer || who.ID != theirs.ID {
		return hello{}, block.Errorf(block.Denied, "only servers greet each other")
	}
	if m.state().Roster.Admits(who) != nil {
		return hello{Roster: m.state().Roster}, nil
	}
	if !theirs.Asking {
		m.adopt(theirs.Roster)
		m.peers.update(who.ID, func(p *peerState) { p.hello, p.called = theirs, time.Now() })
	}
	mine := m.hello()
	mine.Seen = m.seen(who.ID)
	return mine, nil
}

// seen returns the last clock that another server has told this one.
func (m *Member) seen(id string) uint64 {
	return cmp.Or(m.peers.update(id, func(*peerState) {}).Clock, m.state().Seen[id])
}

// checkOriginal asks the other servers, before anything starts, whether this one may run: it may have been removed,
// or be a copy (M3). It also asks at its own former address.
func (m *Member) checkOriginal(ctx context.Context) error {
	c, err := m.openCertificates(m.serverFiles())
	if err != nil {
		return err
	}
	caller := enroll.NewCaller(c.Config)
	defer caller.Close()
	ctx, cancel := context.WithTimeout(ctx, helloTime)
	defer cancel()
	mine := m.hello()
	mine.Asking = true
	err = each(m.servers(), func(s serverView) error {
		var theirs hello
		if caller.Call(ctx, s.Addr, pathHello, mine, &theirs) != nil {
			return nil
		}
		switch m.adopt(theirs.Roster); {
		case theirs.ID == mine.ID:
			return m.refused(fmt.Sprintf("is a copy of %s, which runs", s))
		case theirs.Seen > mine.Clock:
			return m.refused(fmt.Sprintf(
				"is an old copy of %s, which has run since the copy was made (if the original is gone, run `firn server rm %[1]s` on another server)",
				m.Self().Name()))
		}
		return nil
	})
	if why := m.state().Removed; why != "" {
		return m.refused(why)
	}
	return err
}

// keepFiles returns the task that raises the clock, renews the certificate, and follows the servers' addresses.
func (m *Member) keepFiles() func(context.Context) error {
	var raised time.Time
	return func(context.Context) (err error) {
		if time.Since(raised) >= clockEvery {
			err = m.save(func(s *savedState) error {
				s.Seen = map[string]uint64{}
				for _, other := range s.Roster.Servers {
					if other.ID != s.Self.ID {
						s.Seen[other.ID] = m.seen(other.ID)
					}
				}
				if len(s.Seen) > 0 {
					s.Clock++
				}
				return nil
			})
			if err == nil {
				raised = time.Now()
			}
		}
		return errors.Join(err, m.writeProfile(), m.followAddresses())
	}
}

// followAddresses lets the store ask every server. Learners refuse at once, and the store remembers who answers.
func (m *Member) followAddresses() error {
	cfg := meta.EtcdConfig{Creds: m.Ports().Servers.Creds()}
	for _, s := range m.servers() {
		cfg.Endpoints = append(cfg.Endpoints, "https://"+s.Addr.At(enroll.PortEtcd))
	}
	return m.store.SetEndpoints(cfg)
}
