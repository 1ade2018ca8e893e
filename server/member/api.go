package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/server/etcd"
)

// catalogTime is how long a list of servers waits for etcd.
const catalogTime = 2 * time.Second

// API returns the service for whole servers.
func (m *Member) API() api.ServersServer { return serversAPI{m: m} }

type serversAPI struct {
	api.UnimplementedServersServer
	m *Member
}

func (a serversAPI) Invite(ctx context.Context, r *api.InviteRequest) (*api.InviteResponse, error) {
	if err := requireServer(ctx); err != nil {
		return nil, err
	}
	who, err := parseInvitee(r)
	if err != nil {
		return nil, err
	}
	t, err := a.m.invite(ctx, who, r.Address)
	if err != nil {
		return nil, err
	}
	out := &api.InviteResponse{Token: t.Text(), Address: string(t.Addr),
		ValidSeconds: uint32(invitationTime / time.Second)}
	if who.role != enroll.RoleServer {
		out.Name = who.invitation(t).client().Name
	}
	return out, nil
}

func (a serversAPI) Join(ctx context.Context, r *api.JoinRequest) (*api.Server, error) {
	t, err := enroll.ParseToken(r.Token)
	if err = cmp.Or(err, a.m.requireLocal(ctx), requireServer(ctx)); err == nil {
		err = a.m.Join(ctx, t, r.Address)
	}
	if err != nil {
		return nil, err
	}
	if a.m.state().Fresh {
		a.m.stopSoon(ErrJoined)
	}
	s, err := a.find(ctx, a.m.servers(), "")
	return a.present(s), err
}

func (a serversAPI) ListServers(ctx context.Context, r *api.ListServersRequest) (*api.ListServersResponse, error) {
	out := &api.ListServersResponse{}
	if a.m.Ports() != nil {
		out.Profile, _ = filepath.Abs(a.m.dir) // fails only without a working folder
	}
	if r.ProfileOnly {
		return out, nil
	}
	all := a.m.greetAll(ctx)
	for _, s := range all {
		if s.heard.Etcd.Role == etcd.Leader && s.ID != leaderOf(all).ID {
			s.heard.Etcd.Role = etcd.Voter
		}
		out.Servers = append(out.Servers, a.present(s))
	}
	ctx, cancel := context.WithTimeout(ctx, catalogTime)
	defer cancel()
	_ = a.count(ctx, out.Servers...) // the numbers stay unknown
	return out, nil
}

func (a serversAPI) present(s serverView) *api.Server {
	h := s.heard
	v := &api.Server{Name: s.Name(), Host: s.Host, Address: string(s.Addr), State: api.ServerUp,
		Etcd: string(h.Etcd.Role), Self: s.ID == a.m.Self().ID, Version: h.Version, EtcdCopied: h.Copied}
	switch {
	case s.Leaving:
		v.State = api.ServerLeaving
	case !h.up:
		v.State, v.Etcd = api.ServerDown, ""
	case !h.Serving:
		v.State = api.ServerStarting
	}
	for _, id := range s.NodeIDs() {
		v.Nodes = append(v.Nodes, uint32(id))
	}
	return v
}

// count adds what the catalog knows about the servers.
func (a serversAPI) count(ctx context.Context, all ...*api.Server) error {
	groups, err := meta.ListGroups(ctx, a.m.store)
	if err != nil {
		return err
	}
	drains, err := meta.ListDrains(ctx, a.m.store)
	if err != nil {
		return err
	}
	replicas := map[uint32]uint32{}
	for _, g := range groups {
		for _, r := range g.Replicas {
			replicas[uint32(r.Node)]++
		}
	}
	for _, s := range all {
		s.Replicas, s.Draining = new(uint32), true
		for _, n := range s.Nodes {
			*s.Replicas += replicas[n]
			s.Draining = s.Draining && drains.HasNode(block.NodeID(n))
		}
	}
	return nil
}

// find returns the server that a request names. A text that fits two is refused.
func (a serversAPI) find(ctx context.Context, all []serverView, name string) (serverView, error) {
	if name == "" {
		if err := a.m.requireLocal(ctx); err != nil {
			return serverView{}, err
		}
		name = fmt.Sprint(a.m.Self().Number)
	}
	var found []serverView
	for _, s := range all {
		if name == fmt.Sprint(s.Number) {
			return s, nil
		}
		if slices.ContainsFunc([]string{s.Name(), s.Host, string(s.Addr), s.Addr.Host()},
			func(text string) bool { return strings.EqualFold(text, name) }) {
			found = append(found, s)
		}
	}
	switch len(found) {
	case 0:
		return serverView{}, block.Errorf(block.NotFound, "there is no server %.80q; `firn server ls` lists them", name)
	case 1:
		return found[0], nil
	}
	return serverView{}, block.Errorf(block.Invalid, "%.80q fits %s and %s: give the number alone, such as %d",
		name, found[0], found[1], found[0].Number)
}

func (a serversAPI) DrainServer(ctx context.Context, r *api.DrainServerRequest) (*api.Server, error) {
	s, err := a.find(ctx, a.m.servers(), r.Name)
	if err == nil && s.Leaving && r.Undo {
		err = block.Errorf(block.Busy, "%s is being removed, which cannot be undone", s)
	}
	if err == nil && !r.Undo {
		err = checkOthersStay(a.m.greetAll(ctx), s)
	}
	if err == nil {
		err = a.m.cfg.Host.Drain(ctx, s.NodeIDs(), r.Undo, r.DryRun)
		if errors.Is(err, block.Invalid) {
			err = fmt.Errorf("%w (`firn invite` adds a server; volumes in the trash count, too)", err)
		}
	}
	if err != nil {
		return nil, err
	}
	v := a.present(s)
	return v, a.count(ctx, v)
}

func (a serversAPI) CanStop(ctx context.Context, r *api.CanStopRequest) (*api.Server, error) {
	all := a.m.greetAll(ctx)
	s, err := a.find(ctx, all, r.Name)
	if err == nil && len(all) > 1 {
		err = cmp.Or(a.m.checkMajorityWithout(ctx, all, s), checkRoomWithout(all, s))
	}
	if err == nil {
		err = a.m.cfg.Host.CanStop(ctx, s.NodeIDs())
	}
	return a.present(s), err
}

// checkMajorityWithout fails with kind Busy if etcd needs the vote of a server, or the cluster its links.
func (m *Member) checkMajorityWithout(ctx context.Context, all []serverView, s serverView) error {
	if err := badLinksOf(all).checkStop(s.Server); err != nil && s.heard.up && s.heard.Disk.Hung == 0 {
		return err
	}
	peers, err := m.store.Peers(ctx)
	if err != nil {
		return err
	}
	voters, others := 0, []string(nil)
	next := "a member does not keep up, so try again when `firn health` passes"
	for i, c := range candidates(peers, all, 0) {
		if !c.voter {
			continue
		}
		voters++
		switch at := slices.IndexFunc(all, func(o serverView) bool { return peerOf(o.Server, peers[i]) }); {
		case at < 0 || all[at].ID == s.ID:
		case c.working:
			others = append(others, etcdEndpoint(all[at]))
		case all[at].heard.up || heardByAny(all, all[at]):
			next = fmt.Sprintf("the member on %s is stuck or out of reach, and `firn health` says why", all[at])
		default:
			next = "first start the servers that `firn server ls` shows as down"
		}
	}
	switch {
	case 2*len(others) > voters:
		if applying, err := m.store.CountApplying(ctx, others); err != nil || 2*applying > voters {
			return err
		}
	case voters == 1:
		return block.Errorf(block.Busy,
			"%s has the only vote in etcd, so nothing can be attached or changed while it is stopped; with three servers that run, any one may stop", s)
	}
	return block.Errorf(block.Busy, "without %s, etcd has no majority: %s", s, next)
}

func (a serversAPI) RemoveServer(ctx context.Context, r *api.RemoveServerRequest) (*api.Server, error) {
	m := a.m
	all := m.greetAll(ctx)
	s, err := a.find(ctx, all, r.Name)
	if err != nil {
		return nil, err
	}
	v := a.present(s)
	if !s.Leaving {
		if err := cmp.Or(checkOthersStay(all, s), a.count(ctx, v)); err != nil {
			return nil, err
		}
		if err := a.releaseNodes(ctx, s, v, r); err != nil {
			return nil, err
		}
	}
	if r.DryRun {
		return v, nil
	}
	// From here on, the leader of etcd finishes the removal, whatever becomes of this call.
	if err := m.changeRoster(ctx, func(r *enroll.Roster) error {
		if entry := r.Find(s.ID); entry != nil {
			entry.Leaving = true
		}
		if !slices.ContainsFunc(r.Servers, func(o enroll.Server) bool { return !o.Leaving }) {
			return block.Errorf(block.Busy, "all other servers are leaving, so %s must stay", s)
		}
		return nil
	}); err != nil {
		return nil, err
	}
	v.State = api.ServerLeaving
	return v, daemon.AwaitReady(ctx, func(context.Context) error {
		r := m.state().Roster
		if r.Find(s.ID) != nil || !v.Self && slices.Contains(r.Retired, block.NodeID(s.Number)) {
			return block.Errorf(block.Unavailable, "%s is still leaving, which goes on by itself: see `firn health`", s)
		}
		return nil
	})
}

// checkOthersStay refuses to remove a server unless another one that works can take over etcd.
func checkOthersStay(all []serverView, s serverView) error {
	if len(all) == 1 {
		return block.Errorf(block.Invalid, "%s is the only server, so no other can take over: add one with `firn invite`, or just stop it", s.Name())
	}
	if !s.heard.up || slices.ContainsFunc(all, func(o serverView) bool {
		return o.ID != s.ID && !o.Leaving && o.heard.up && o.heard.Etcd.Working
	}) {
		return nil
	}
	return block.Errorf(block.Busy, "no other server works, so %s must stay: see `firn server ls`", s)
}

// releaseNodes sees to it that no volume needs the nodes of a server.
func (a serversAPI) releaseNodes(ctx context.Context, s serverView, v *api.Server, r *api.RemoveServerRequest) error {
	if s.heard.up {
		if v.GetReplicas() == 0 && !r.DryRun { // no new ones may come
			if err := cmp.Or(a.m.cfg.Host.Drain(ctx, s.NodeIDs(), false, false), a.count(ctx, v)); err != nil {
				return err
			}
		}
		if n := int(v.GetReplicas()); n > 0 {
			return block.Errorf(block.Busy,
				"%s runs, and holds %d %s: run `firn leave` there, or `firn server drain %s` and wait until it is empty",
				s, n, textfmt.Plural(n, "replica"), s.Name())
		}
		return nil
	}
	if err := a.m.awaitStopped(ctx, s.Server); err != nil {
		return err
	}
	loss, err := meta.PlanAbandon(ctx, a.m.store, s.NodeIDs())
	for _, lost := range slices.Concat(loss.Lost, loss.AtRisk) {
		v.LostVolumes = append(v.LostVolumes, lost.Name)
	}
	if err == nil && !r.Force {
		err = loss.Refusal(s.Name())
	}
	if err != nil || r.DryRun {
		return err
	}
	return meta.AbandonNodes(ctx, a.m.store, s.NodeIDs(), r.Force)
}

// awaitStopped waits until the nodes of a server that does not answer have lost their leases.
func (m *Member) awaitStopped(ctx context.Context, s enroll.Server) error {
	waiting, cancel := context.WithTimeout(ctx, 3*meta.NodeTTL) // a new leader of etcd extends the leases
	defer cancel()
	return daemon.AwaitReady(waiting, func(ctx context.Context) error {
		live, err := meta.ListLive(ctx, m.store)
		for _, id := range s.NodeIDs() {
			if _, alive := live[id]; alive {
				return block.Errorf(block.Busy,
					"%s does not answer here, but it runs: stop it, or check the network to %s", s.Name(), s.Addr)
			}
		}
		return err
	})
}
