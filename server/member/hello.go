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
	"firn.io/firn/internal/netprobe"
	"firn.io/firn/server/etcd"
)

const (
	// helloTime is how long a server may take to answer before it counts as down.
	helloTime = 3 * time.Second
)

// hello is what servers tell each other every second, as request and as response. It needs no etcd.
type hello struct {
	ID      string         `json:"id"`
	Addr    enroll.Address `json:"addr"`
	Version string         `json:"version"`
	Roster  enroll.Roster  `json:"roster"`
	// Asking means that the sender has not started yet, and may be a copy. Nothing that it says is recorded.
	Asking bool `json:"asking,omitzero"`
	// Clock is the sender's for the server with the ID To, and Seen the highest that it has heard from that one.
	To    string `json:"to,omitzero"`
	Clock uint64 `json:"clock"`
	Seen  uint64 `json:"seen,omitzero"`
	// Behind has the sender's clocks that are lower than Clock, by ID. Absence is what it has heard while To was absent.
	Behind  map[string]uint64 `json:"behind,omitempty"`
	Absence absence           `json:"absence,omitempty"`
	// Time is the sender's time of day.
	Time time.Time `json:"time,omitzero"`

	Serving  bool        `json:"serving"`
	Etcd     etcd.Status `json:"etcd"`
	Stopping stopStage   `json:"stopping,omitzero"`
	// Copied is when the sender last copied etcd, in seconds since 1970.
	Copied   int64    `json:"copied,omitzero"`
	Troubles []string `json:"troubles,omitempty"`

	Disk  diskState  `json:"disk,omitzero"`
	Links linkReport `json:"links,omitzero"`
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
	// clock is the highest that it has told this process, and checked when both clocks were last found right (M3).
	clock   uint64
	checked time.Time
	oldCopy bool
	// split means that it and this server have run with different copies of a third.
	split bool
	// ahead is how far its time of day is ahead. expired means that the last greeting failed at a certificate's date.
	ahead   time.Duration
	expired bool
	// link has the tests of the way to it. accepts means that it has passed the last one, but was not up.
	link    netprobe.History
	accepts bool
	// heardSince is since when its hellos have been fresh, or zero.
	heardSince time.Time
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
			v.heard = m.peers.get(one.ID)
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
	h := hello{ID: s.Self.ID, Addr: s.Self.Addr, Version: m.cfg.Version, Roster: s.Roster, Time: time.Now(),
		Serving: m.cfg.Host.Serving() == nil && !s.Fresh, Etcd: m.local.status(s.Roster.Etcd),
		Stopping: stopStage(m.stopping.Load())}
	h.Disk, h.Links = m.disk.state(), m.linkReport()
	h.Etcd.Working = h.Etcd.Working && h.Disk.Hung == 0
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
		mine := m.addressed(mine, s.ID)
		err := p.caller.Call(limited, s.Addr, pathHello, mine, &theirs)
		if err == nil {
			m.adopt(theirs.Roster)
		} else if ctx.Err() != nil {
			return nil // that says nothing about the server
		}
		m.noteAnswer(mine, theirs, err)
		return nil
	})
	return m.servers()
}

func (m *Member) noteAnswer(mine, theirs hello, err error) {
	up := err == nil && theirs.ID == mine.To && m.compareClocks(theirs, mine.Seen)
	m.peers.update(mine.To, func(p *peerState) {
		p.noteTime(theirs, err)
		if p.up = up; p.up {
			if p.hello = theirs; theirs.Etcd.Working {
				p.worked = time.Now()
			}
		}
	})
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
	}
	if m.compareClocks(theirs, m.seen(who.ID)) && !theirs.Asking {
		m.peers.update(who.ID, func(p *peerState) { p.hello, p.called = theirs, time.Now() })
	}
	return m.addressed(m.hello(), who.ID), nil
}

// keepFiles returns the task that raises the clock, renews the certificate, and follows the servers' addresses.
func (m *Member) keepFiles() func(context.Context) error {
	var raised time.Time
	return func(context.Context) error {
		raise := time.Since(raised) >= clockEvery
		err := m.storeClocks(raise)
		if raise && err == nil {
			raised = time.Now()
		}
		return errors.Join(err, m.writeProfile(), m.followAddresses())
	}
}

// followAddresses lets the store ask every server. Learners refuse at once, and the store remembers who answers.
func (m *Member) followAddresses() error {
	cfg := meta.EtcdConfig{Creds: m.Ports().Servers.Creds()}
	for _, s := range m.servers() {
		cfg.Endpoints = append(cfg.Endpoints, etcdEndpoint(s))
	}
	return m.store.SetEndpoints(cfg)
}
