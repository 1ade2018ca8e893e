package member

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/rescue"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/server/etcd"
)

// RescueAPI returns the service of `firn rescue`. It gives up whole servers, makes a new etcd if the old one has no
// majority, and then leaves the groups to package rescue.
func (m *Member) RescueAPI() api.RescueServer { return rescueAPI{m: m} }

type rescueAPI struct {
	api.UnimplementedRescueServer
	m *Member
}

// AwaitIdle returns when no rescue runs.
func (m *Member) AwaitIdle() {
	m.changing.Lock()
	defer m.changing.Unlock()
}

// damage is what a rescue finds.
type damage struct {
	plan     *api.RescuePlan
	up, gone []enroll.Server
	// seed is nil if etcd has its majority.
	seed *etcd.Copy
}

func (a rescueAPI) Plan(ctx context.Context, _ *api.PlanRescueRequest) (*api.RescuePlan, error) {
	d, err := a.m.assess(ctx)
	return d.plan, err
}

// assess changes nothing. It fails if there is nothing to rescue.
func (m *Member) assess(ctx context.Context) (d damage, _ error) {
	if err := m.requireLocal(ctx); err != nil {
		return d, err
	}
	if !m.Joined() {
		err := m.cfg.Host.Rescue(ctx, m.store, func(c rescue.Cluster) (err error) {
			d.plan, err = rescue.Service{Cluster: c}.Plan(ctx, nil)
			return err
		})
		return d, err
	}
	begun := time.Now()
	_, _, away := m.readRoster(ctx) // this outlasts an election
	all := m.greetAll(ctx)
	for _, s := range all {
		if s.heard.up {
			d.up = append(d.up, s.Server)
		} else {
			d.gone = append(d.gone, s.Server)
		}
	}
	store, warning := meta.Store(m.store), ""
	if away != nil {
		seed, old, err := m.lastEtcd(ctx, all)
		if err != nil {
			return d, err
		}
		d.seed, warning, store = &seed, old, meta.NewMem(clock.System{}).Client()
		defer store.Close()
		if err := seed.Fill(ctx, store); err != nil {
			return d, err
		}
	}
	if err := m.cfg.Host.Rescue(ctx, store, func(c rescue.Cluster) (err error) {
		d.plan, err = c.Plan(ctx)
		return err
	}); err != nil {
		return d, err
	}
	for _, s := range m.servers() {
		if slices.Contains(d.gone, s.Server) && s.heard.called.After(begun.Add(tickEvery)) {
			return d, block.Errorf(block.Busy,
				"%s is alive: it reaches this server, but cannot be reached at %s; repair the network or its firewall",
				s.Name(), s.Addr)
		}
	}
	d.plan.Warning = warning
	d.plan.Needed = d.plan.Needed || d.seed != nil || m.state().Roster.Rescuing
	return d, d.check()
}

func listsNode(nodes []*api.RescueNode, id block.NodeID) bool {
	return slices.ContainsFunc(nodes, func(n *api.RescueNode) bool { return n.Id == uint32(id) })
}

// check compares what the servers have answered with what their nodes have, and lists all that are gone.
func (d *damage) check() error {
	switch {
	case d.plan.Needed:
	case len(d.gone) == 0:
		return block.Errorf(block.Invalid,
			"all servers are alive, so there is nothing to rescue: `firn health` says what to do about other problems")
	default:
		return block.Errorf(block.Invalid,
			"a majority is alive, so there is nothing to rescue: start %s, or replace it with `firn server rm %[1]s`",
			d.gone[0].Name())
	}
	for _, s := range slices.Concat(d.up, d.gone) {
		for i, id := range s.NodeIDs() {
			switch up := slices.Contains(d.up, s); {
			case up && listsNode(d.plan.Gone, id), !up && listsNode(d.plan.Survivors, id):
				return block.Errorf(block.Busy,
					"%s is alive, but answers only at some of its ports: wait until it has started, or repair the network", s)
			case !up && !listsNode(d.plan.Gone, id):
				d.plan.Gone = append(d.plan.Gone, &api.RescueNode{Id: uint32(id), Addr: s.NodeAddr(i), Zone: s.Name()})
			}
		}
	}
	return nil
}

// lastEtcd returns the newest content of etcd that the survivors have, if that is here. The warning says what it lacks.
func (m *Member) lastEtcd(ctx context.Context, all []serverView) (c etcd.Copy, warning string, _ error) {
	const lacks = "renames, schedules, iSCSI targets, access rules and accounts, and volumes that were never attached: check `firn trash ls`, and who may reach your iSCSI targets"
	c, err := m.copyEtcd(ctx)
	if err != nil || c.Keys[meta.ClusterKey] == nil {
		c, err = etcd.LoadCopy(filepath.Join(m.dir, copyFile))
		warning = fmt.Sprintf("etcd comes from its copy of %s, which lacks later %s",
			m.copied().UTC().Format("2006-01-02 15:04 UTC"), lacks)
	}
	if err != nil {
		c = etcd.Copy{Keys: map[string][]byte{}}
		warning = fmt.Sprintf("etcd and its copy cannot be read (%v), so the catalog comes from the disks, without %s",
			err, lacks)
	}
	all = slices.DeleteFunc(slices.Clone(all), func(s serverView) bool { return !s.heard.up })
	for _, s := range all {
		switch theirs := s.heard.Etcd; {
		case theirs.Role == etcd.Leader:
			return c, "", block.Errorf(block.Busy,
				"etcd is alive on %s, but does not answer here: try again, or repair the network", s)
		case s.ID == m.Self().ID:
		case theirs.Revision > c.Revision, warning != "" && theirs.Revision > 1,
			err != nil && s.heard.Copied > max(0, m.copied().Unix()):
			return c, "", block.Errorf(block.Busy, "%s has a newer state of etcd: run `firn rescue` there", s)
		}
	}
	if keys := c.DropDamaged(); len(keys) > 0 { // without a majority, --drop-damaged cannot
		warning = strings.TrimPrefix(fmt.Sprintf("%s; the damaged records %q are given up", warning, keys), "; ")
	}
	for _, s := range all { // they may have moved, or joined since
		for i, id := range s.NodeIDs() {
			key := meta.NodeKey(id)
			n, _ := meta.DecodeNode(meta.KV{Key: key, Value: c.Keys[key], Modified: 1}.Verified()) // or the node completes it
			n.ID, n.Addr, n.Zone = id, s.NodeAddr(i), s.Name()
			c.Keys[key] = meta.EncodeNode(n)
		}
	}
	return c, warning, nil
}

func (a rescueAPI) Apply(ctx context.Context, r *api.ApplyRescueRequest) (plan *api.RescuePlan, _ error) {
	m := a.m
	m.changing.Lock()
	defer m.changing.Unlock()
	warning := ""
	if m.Joined() {
		d, err := m.assess(ctx)
		if err == nil {
			warning, err = d.plan.Warning, m.giveUpServers(ctx, d, r.Nodes)
		}
		if err != nil {
			return nil, err
		}
	}
	err := m.cfg.Host.Rescue(ctx, m.store, func(c rescue.Cluster) (err error) {
		plan, err = c.Apply(ctx, r.Nodes)
		return err
	})
	if err != nil || !m.Joined() {
		return plan, err
	}
	plan.Warning = warning
	return plan, m.changeRoster(ctx, func(r *enroll.Roster) error { r.Rescuing = false; return nil })
}

// giveUpServers begins a new era without the servers that are gone, and returns once etcd works. Storing the new
// roster is the one step that decides. The other survivors follow when they hear of it.
func (m *Member) giveUpServers(ctx context.Context, d damage, confirmed []uint32) error {
	if slices.ContainsFunc(d.plan.Gone, func(n *api.RescueNode) bool { return !slices.Contains(confirmed, n.Id) }) ||
		slices.ContainsFunc(confirmed, func(id uint32) bool { return listsNode(d.plan.Survivors, block.NodeID(id)) }) {
		return block.Errorf(block.Busy,
			"a server has come or gone since the list was made, so nothing was changed: run `firn rescue` again")
	}
	newEra := func(r *enroll.Roster) error {
		r.Era, r.Rescuing = r.Era+1, true
		r.Servers = slices.DeleteFunc(slices.Clone(r.Servers), func(s enroll.Server) bool {
			return slices.ContainsFunc(d.gone, func(o enroll.Server) bool { return o.ID == s.ID })
		})
		for _, n := range d.plan.Gone {
			r.Next = max(r.Next, n.Id+1)
		}
		return nil
	}
	if d.seed == nil {
		for _, s := range d.gone {
			if err := m.awaitStopped(ctx, s); err != nil {
				return err
			}
		}
		return m.changeRoster(ctx, newEra)
	}
	r := m.state().Roster
	r.Etcd = uint64(rand.Uint32()) + 1
	_ = newEra(&r)
	for i := range r.Servers {
		r.Servers[i].Leaving = false // the survivors need each other
	}
	d.seed.Keys[meta.ServersKey] = encodeRoster(r)
	if err := d.seed.Seed(ctx, m.etcdDir(r.Etcd), m.log); err != nil {
		return err
	}
	if err := m.save(func(s *savedState) error {
		if s.Roster.Era >= r.Era || s.Removed != "" {
			return block.Errorf(block.Busy, "another server has begun a rescue meanwhile: see `firn health`")
		}
		s.Roster = r
		return nil
	}); err != nil {
		return err
	}
	return daemon.AwaitReady(ctx, func(ctx context.Context) error {
		live, err := meta.ListLive(ctx, m.store)
		for _, s := range d.up {
			if _, registered := live[block.NodeID(s.Number)]; err != nil || !registered {
				return block.Errorf(block.Unavailable,
					"%s has not reached the new etcd yet; `firn rescue` continues the rescue", s)
			}
		}
		return nil
	})
}
