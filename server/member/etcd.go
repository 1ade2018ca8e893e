package member

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/server/etcd"
)

const (
	// joiningFile marks the folder of a learner that has not caught up yet. Such a member has never voted, and
	// begins again after a crash.
	joiningFile = "joining"
	// catchUpTime is how long a new learner may take to get etcd's data.
	catchUpTime = 2 * time.Minute
	// copyEvery is the age at which the copy of etcd is replaced.
	copyEvery = 24 * time.Hour
)

// localEtcd holds this server's member of etcd. Only keepEtcd replaces it while the server runs.
type localEtcd struct {
	mu     sync.RWMutex
	server *etcd.Server // nil if none runs
	of     uint64       // the Roster.Etcd that it belongs to
	// listed means that etcd has listed the member with its current address.
	listed atomic.Bool
}

// replace stops the member that runs.
func (l *localEtcd) replace(next *etcd.Server, of uint64) {
	l.mu.Lock()
	old := l.server
	l.server, l.of = next, of
	l.listed.Store(false)
	l.mu.Unlock()
	if old != nil {
		old.Close()
	}
}

// use calls fn with the member of that etcd, which is not stopped meanwhile.
func (l *localEtcd) use(of uint64, fn func(*etcd.Server) error) error {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if l.server == nil || l.of != of {
		return block.Errorf(block.Unavailable, "this server's member of etcd does not run")
	}
	return fn(l.server)
}

func (l *localEtcd) status(of uint64) (st etcd.Status) {
	_ = l.use(of, func(e *etcd.Server) error { st = e.Status(); return nil })
	return st
}

// etcdDir returns the folder of an etcd. A rescue begins a new one, and leaves the old one as it is.
func (m *Member) etcdDir(of uint64) string {
	if of == 0 {
		return filepath.Join(m.cfg.Data, "etcd")
	}
	return filepath.Join(m.cfg.Data, fmt.Sprintf("etcd-%x", of))
}

func (m *Member) startEtcd(of uint64, members []meta.EtcdPeer) (*etcd.Server, error) {
	p, self := m.Ports(), m.Self()
	e, err := etcd.Start(etcd.Config{Dir: m.etcdDir(of), Log: m.log, Failed: func(error) {}, // keepEtcd notices
		Peers: &etcd.Peers{Name: self.Name(), Addr: self.Addr, Files: m.serverFiles(), TLS: p.Servers,
			Client: p.listeners[enroll.PortEtcd], Peer: p.listeners[enroll.PortEtcdPeer], Members: members}})
	if err == nil {
		e.Ignore(m.oldCopies())
	}
	return e, err
}

// peerOf reports whether a member of etcd is that of the server.
func peerOf(s enroll.Server, p meta.EtcdPeer) bool {
	return p.Name == s.Name() || p.Name == "" && p.URL == etcd.PeerURL(s.Addr)
}

// keepEtcd runs this server's member of etcd. If that was removed, or its files are lost or damaged, the server
// becomes a learner with a new id (M4).
func (m *Member) keepEtcd(ctx context.Context) error {
	self, of := m.Self(), m.state().Roster.Etcd
	var broken error
	if dir := m.etcdDir(of); m.local.status(of).ID == 0 {
		m.copyFormerEtcd(ctx, of)
		m.local.replace(nil, of)
		if etcd.Exists(dir) && daemon.Missing(filepath.Join(dir, joiningFile)) {
			var e *etcd.Server
			e, broken = m.startEtcd(of, nil)
			m.local.replace(e, of)
		}
	}
	leaving := false
	err := m.changeRoster(ctx, func(r *enroll.Roster) error {
		if s := r.Find(self.ID); s != nil {
			s.Addr, s.Host, leaving = self.Addr, hostName(), s.Leaving
		}
		return nil
	})
	var peers []meta.EtcdPeer
	if err == nil {
		peers, err = m.store.Peers(ctx)
	}
	if s := m.state(); err != nil || s.Roster.Etcd != of || s.Removed != "" || errors.Is(broken, block.NoSpace) {
		return broken // other checks report an etcd without a majority
	}
	id, url := m.local.status(of).ID, etcd.PeerURL(self.Addr)
	if odd, err := m.outvoted(ctx, of); err != nil {
		return err
	} else if odd {
		id, broken = 0, etcd.ErrOutvoted
	}
	if i := slices.IndexFunc(peers, func(p meta.EtcdPeer) bool { return p.ID == id }); i >= 0 {
		if peers[i].URL != url && !peers[i].Learner {
			if err := m.moveVoter(ctx, peers[i], peers); err != nil {
				return err
			}
			peers[i].URL = url
		}
		if peers[i].URL == url {
			m.local.listed.Store(true)
			return nil
		}
	}
	if leaving {
		return nil
	}
	if broken != nil {
		m.log.Warn("this server's member of etcd is made anew from the others", "err", broken)
	}
	return m.becomeLearner(ctx, of, peers)
}

// copyFormerEtcd copies the etcd that a rescue has replaced, in case the server with the new one dies, too.
func (m *Member) copyFormerEtcd(ctx context.Context, current uint64) {
	if m.local.server == nil || m.local.of == current { // only the caller changes them
		return
	}
	c, err := m.local.server.Copy(ctx)
	if err == nil && c.Keys[meta.ClusterKey] != nil {
		err = c.Save(filepath.Join(m.dir, copyFile))
	}
	if err != nil {
		m.log.Warn("cannot copy the etcd from before the rescue", "err", err)
	}
}

// becomeLearner replaces this server's member by a new one. The old files go only once a majority has accepted the new
// member without them.
func (m *Member) becomeLearner(ctx context.Context, of uint64, peers []meta.EtcdPeer) error {
	self, dir, disk := m.Self(), m.etcdDir(of), vfs.NewOS()
	m.local.replace(nil, of)
	for _, p := range peers {
		if peerOf(self, p) {
			if err := m.store.RemovePeer(ctx, p.ID); err != nil {
				return err
			}
		}
	}
	if err := m.store.AddLearner(ctx, etcd.PeerURL(self.Addr)); err != nil {
		return err
	}
	mark := filepath.Join(dir, joiningFile)
	if err := errors.Join(disk.MkdirAll(dir), vfs.WriteFileAtomic(disk, mark, nil)); err != nil {
		return err
	}
	if err := etcd.Erase(dir); err != nil {
		return err
	}
	e, err := m.startLearner(ctx, of)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpTime)
	defer cancel()
	m.running.Go(func() { // it would wait in vain for an etcd that a rescue has replaced
		defer cancel()
		_ = daemon.AwaitReady(ctx, func(context.Context) error {
			if m.state().Roster.Etcd == of {
				return block.Busy
			}
			return nil
		})
	})
	if err = e.Await(ctx); err == nil {
		err = errors.Join(disk.Remove(mark), disk.SyncDir(dir))
	}
	if err != nil {
		e.Close()
		return err
	}
	m.local.replace(e, of) // only now can it be made a voter
	return nil
}

// learnerStarts bounds the attempts to start a new member.
const learnerStarts = 5

// startLearner starts a member that has just been added. That fails if another one is added at the same moment.
func (m *Member) startLearner(ctx context.Context, of uint64) (e *etcd.Server, err error) {
	for range learnerStarts {
		var peers []meta.EtcdPeer
		if peers, err = m.store.Peers(ctx); err != nil {
			break
		}
		if e, err = m.startEtcd(of, peers); err == nil {
			break
		}
	}
	return e, err
}

// copied returns when etcd was last copied here, or zero.
func (m *Member) copied() (at time.Time) {
	if info, err := os.Stat(filepath.Join(m.dir, copyFile)); err == nil {
		at = info.ModTime()
	}
	return at
}

// keepCopy returns the task that copies etcd: daily, after a start, and when the servers change.
func (m *Member) keepCopy() func(context.Context) error {
	var last enroll.Roster
	return func(ctx context.Context) error {
		r := m.state().Roster
		if !m.local.status(r.Etcd).Working || !m.local.trusted(r.Etcd) ||
			!r.Newer(last) && time.Since(m.copied()).Abs() < copyEvery {
			return nil
		}
		c, err := m.copyEtcd(ctx)
		if err == nil {
			err = c.Save(filepath.Join(m.dir, copyFile))
		}
		if err == nil {
			last = r
		}
		return err
	}
}

func (m *Member) copyEtcd(ctx context.Context) (c etcd.Copy, err error) {
	err = m.local.use(m.state().Roster.Etcd, func(e *etcd.Server) error { c, err = e.Copy(ctx); return err })
	return c, err
}
