package etcd

import (
	"slices"

	"go.etcd.io/etcd/server/v3/etcdserver/api/membership"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	stats "go.etcd.io/etcd/server/v3/etcdserver/api/v2stats"

	"firn.io/firn/internal/enroll"
)

// detour receives the messages of a member that is not where etcd lists it. A member sends on streams that the
// receiver has opened, so two members that both have a detour reach each other. Only snapshots need the listed address.
type detour struct {
	to        enroll.Address
	transport *rafthttp.Transport
}

// Redirect connects to other members at these addresses, by their ids, for as long as etcd lists them elsewhere. Call
// it regularly, but not concurrently.
func (e *Server) Redirect(to map[uint64]enroll.Address) error {
	s, old := e.etcd.Server, e.detours
	e.detours = map[uint64]detour{}
	defer stopDetours(old)
	for _, m := range s.Cluster().Members() {
		id := uint64(m.ID)
		switch addr := to[id]; {
		case addr == "", m.ID == s.MemberID(), slices.Contains(m.PeerURLs, PeerURL(addr)):
			e.moved.Delete(m.ID)
		case old[id].to == addr:
			e.detours[id] = old[id]
			delete(old, id)
		default:
			t := &rafthttp.Transport{Logger: s.Logger(), TLSInfo: s.Cfg.PeerTLSInfo, DialTimeout: enroll.DialTime,
				ID: s.MemberID(), URLs: s.Cfg.PeerURLs, ClusterID: s.Cluster().ID(), Raft: s,
				ServerStats: stats.NewServerStats("", ""), LeaderStats: stats.NewLeaderStats(s.Logger(), "")}
			if err := t.Start(); err != nil {
				return err
			}
			e.moved.Store(m.ID, PeerURL(addr))
			t.AddPeer(m.ID, []string{PeerURL(addr)})
			e.detours[id] = detour{addr, t}
		}
	}
	return nil
}

// urlOf returns where a member is now. It is empty if another member has moved there, which would answer in its place.
func (e *Server) urlOf(m *membership.Member) string {
	if url, ok := e.moved.Load(m.ID); ok {
		return url.(string)
	}
	taken := e.etcd.Server.Cfg.PeerURLs.StringSlice()
	for _, other := range e.etcd.Server.Cluster().Members() {
		if url, ok := e.moved.Load(other.ID); ok {
			taken = append(taken, url.(string))
		}
	}
	if len(m.PeerURLs) == 0 || slices.Contains(taken, m.PeerURLs[0]) {
		return ""
	}
	return m.PeerURLs[0]
}

// Ignore drops the messages to and from the members with these names, until the next call. Unlike Peers.TLS, it also
// covers the connections that etcd makes itself. Do not call it concurrently.
func (e *Server) Ignore(names []string) {
	s := e.etcd.Server
	for _, m := range s.Cluster().Members() {
		if slices.Contains(names, m.Name) {
			s.CutPeer(m.ID)
		} else if slices.Contains(e.ignored, m.Name) {
			s.MendPeer(m.ID)
		}
	}
	e.ignored = names
}

func stopDetours(all map[uint64]detour) {
	for _, d := range all {
		d.transport.Stop()
	}
}
