package member

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/textfmt"
)

// rosterAttempts bounds the retries of a contended change.
const rosterAttempts = 2 * enroll.MaxServers

// rosterRecord is the value of meta.ServersKey.
type rosterRecord struct {
	V int `json:"v"`
	enroll.Roster
}

func encodeRoster(r enroll.Roster) []byte {
	text, _ := json.Marshal(rosterRecord{meta.Format, r}) // it has only numbers and strings
	return text
}

// readRoster returns the roster in etcd, and adopts it if it is newer.
func (m *Member) readRoster(ctx context.Context) (enroll.Roster, meta.KV, error) {
	var r rosterRecord
	kv, err := m.store.Get(ctx, meta.ServersKey)
	if err != nil || !kv.Exists() {
		return r.Roster, kv, err
	}
	if err := json.Unmarshal(kv.Value, &r); r.V > meta.Format {
		return r.Roster, kv, block.Errorf(block.Unsupported,
			"the list of servers was written by a newer firn: upgrade this server")
	} else if err != nil {
		return r.Roster, kv, block.Errorf(block.Corrupt,
			"the list of servers in etcd is damaged: if this lasts, start one server with `--drop-damaged %s`, which writes it again", kv.Key)
	}
	m.adopt(r.Roster)
	if r.Etcd != m.state().Roster.Etcd {
		return r.Roster, kv, block.Errorf(block.Unavailable, "the etcd from before `firn rescue` still answers")
	}
	return r.Roster, kv, nil
}

// changeRoster changes the roster in etcd. It begins with this server's copy, which is the newer one if etcd was
// restored: a server that was removed stays removed.
func (m *Member) changeRoster(ctx context.Context, change func(*enroll.Roster) error) error {
	for range rosterAttempts {
		_, kv, err := m.readRoster(ctx)
		if err != nil {
			return err
		}
		r := m.state().Roster
		r.Servers, r.Retired = slices.Clone(r.Servers), slices.Clone(r.Retired)
		if err := change(&r); err != nil || slices.Equal(encodeRoster(r), kv.Value) {
			return err
		}
		r.Version++
		done, err := m.store.Txn(ctx, meta.Txn{If: []meta.Cond{meta.Unchanged(kv)},
			Then: []meta.Op{meta.Put(kv.Key, encodeRoster(r), 0)}})
		if err != nil {
			return err
		}
		if done.Succeeded {
			m.adopt(r)
			return nil
		}
	}
	return block.Errorf(block.Unavailable, "others change the list of servers all the time: try again")
}

// adopt takes over a roster if it is newer, also on a full disk: keepFiles stores it later. If this server is not in
// it, the server stops for good.
func (m *Member) adopt(r enroll.Roster) {
	if !r.Newer(m.state().Roster) {
		return
	}
	m.saving.Lock()
	s := *m.state()
	old := s.Roster
	news := r.Newer(old) && s.Removed == ""
	if news {
		switch s.Roster = r; {
		case r.Find(s.Self.ID) != nil:
		case r.Era > old.Era:
			s.Roster = old // so that an operator can still start this side, to copy data out
			s.Removed = "was given up by `firn rescue`, and its cluster has gone on without it"
		default:
			s.Removed = "was removed from its cluster"
		}
		m.current.Store(&s)
	}
	m.saving.Unlock()
	if !news {
		return
	}
	err := errors.Join(m.save(func(*savedState) error { return nil }), m.writeProfile())
	switch was := old.Find(s.Self.ID); {
	case s.Removed == "":
	case was != nil && was.Leaving && r.Era == old.Era && m.Ports() != nil:
		err = m.becomeClient()
		m.log.Warn("this server has left its cluster, and stops", "folder", m.cfg.Data)
		m.stopSoon(ErrLeft)
	default:
		m.cfg.Stop(m.refused(s.Removed))
	}
	if err != nil {
		m.log.Warn("cannot store the list of servers", "folder", m.dir, "err", err)
	}
}

// becomeClient exchanges the keys of the authorities for a client's certificate, so that the volumes which are
// attached to this machine go on through the other servers.
func (m *Member) becomeClient() error {
	return m.save(func(s *savedState) error {
		err := errors.Join(m.writeCertificate(s, enroll.Identity{Role: enroll.RoleAttach, ID: s.Self.ID}),
			enroll.Profile{Cluster: s.Cluster, Roster: s.Roster}.Save(m.dir))
		s.ServersCA, s.ClientsCA, s.Invitations = "", "", nil
		return err
	})
}

// refused returns the error of a server that must not run.
func (m *Member) refused(why string) error {
	return block.Errorf(block.Denied, "this server %s; its data stays as it is. To join anew, %s", why, m.anew())
}

func (m *Member) anew() string {
	return fmt.Sprintf("move %s and the contents of each --disk away, start the server again, and run `firn join` with a new invitation",
		textfmt.QuotePath(m.cfg.Data))
}
