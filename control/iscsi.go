package control

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/block"
)

// iscsiAPI serves `firn iscsi`. It also works at a gateway without iSCSI, since targets belong to
// the whole cluster.
type iscsiAPI struct {
	api.UnimplementedISCSIAdminServer
	*Server
	targets *targets.Server // nil without iSCSI
}

// ISCSI returns the targets, and the sessions of all gateways. here is this gateway's iSCSI server, or nil.
func (s *Server) ISCSI(ctx context.Context,
	here *targets.Server) (*api.ListTargetsResponse, *api.ListSessionsResponse, error) {
	rpc := iscsiAPI{Server: s, targets: here}
	all, err := rpc.ListTargets(ctx, &api.ListTargetsRequest{})
	if err != nil {
		return nil, nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, clientsQueryTimeout)
	defer cancel()
	sessions, err := rpc.ListSessions(ctx, &api.ListSessionsRequest{})
	return all, sessions, err
}

// settle applies a configuration change, which is already in the catalog, to this gateway's sessions. It returns
// how many sessions ended because of the change. For that count, the caller reads targets.Withdrawn before making
// the change and passes the value as "before". If applying the change fails, the change stays in force and the
// gateway retries later.
func (a iscsiAPI) settle(ctx context.Context, before uint64) *api.SessionsEnded {
	if err := a.targets.Review(ctx); err != nil {
		a.log.Warn("cannot apply a change to all iSCSI sessions yet; trying again", "err", err)
	}
	return &api.SessionsEnded{Sessions: uint32(a.targets.Withdrawn() - before)}
}

// CreateTarget implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) CreateTarget(ctx context.Context, r *api.CreateTargetRequest) (*api.ISCSITarget, error) {
	var rules []meta.ISCSIRule
	for _, rule := range r.Rules {
		parsed, err := ruleOf(rule)
		if err != nil {
			return nil, err
		}
		rules = append(rules, parsed)
	}
	if _, err := meta.CreateISCSITarget(ctx, a.store, r.Name, rules...); err != nil {
		return nil, err
	}
	a.log.Info("iSCSI target created", "target", r.Name)
	a.settle(ctx, 0)
	return a.ShowTarget(ctx, &api.ShowTargetRequest{Name: r.Name})
}

// ListTargets implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) ListTargets(ctx context.Context,
	r *api.ListTargetsRequest) (*api.ListTargetsResponse, error) {
	c, volumes, err := a.all(ctx)
	if err != nil {
		return nil, err
	}
	d := &c.Discovery
	out := &api.ListTargetsResponse{DiscoveryChap: d.CHAP, DiscoveryAccounts: d.Accounts,
		DiscoveryMutual: d.Mutual, Serving: a.targets != nil}
	out.Automatic, out.NbdRules = a.targets.Automatic() && len(c.NBDRules) == 0, c.NBDRules
	for _, t := range c.Targets {
		out.Targets = append(out.Targets, a.present(t, volumes))
	}
	slices.SortFunc(out.Targets, func(a, b *api.ISCSITarget) int { return cmp.Compare(a.Name, b.Name) })
	out.Targets, out.NextPageToken, err = pageOf(r, out.Targets, (*api.ISCSITarget).GetName)
	return out, err
}

// all returns the iSCSI configuration, and all volumes and snapshots by id if there are targets.
func (a iscsiAPI) all(ctx context.Context) (*meta.ISCSIConfig, map[block.VolumeID]block.Geometry, error) {
	c, err := meta.LoadISCSI(ctx, a.store)
	if err != nil || len(c.Targets) == 0 {
		return c, nil, err
	}
	list, err := meta.ListVolumes(ctx, a.store)
	if err != nil {
		return nil, nil, err
	}
	snapshots, err := meta.ListSnapshots(ctx, a.store)
	if err != nil {
		return nil, nil, err
	}
	of := map[block.VolumeID][]meta.Snapshot{}
	for _, s := range snapshots {
		of[s.Volume] = s.Snapshots
	}
	volumes := map[block.VolumeID]block.Geometry{}
	for _, v := range list {
		volumes[v.ID] = v.Geometry()
		for _, s := range of[v.ID] {
			volumes[s.ID] = s.Geometry(v)
		}
	}
	return c, volumes, nil
}

func (a iscsiAPI) present(t *meta.ISCSITarget, volumes map[block.VolumeID]block.Geometry) *api.ISCSITarget {
	out := &api.ISCSITarget{Name: t.Name, Chap: t.CHAP, Accounts: t.Accounts, Mutual: t.Mutual,
		Redirect: t.Redirect}
	for _, l := range t.LUNs {
		out.Luns = append(out.Luns, presentLUN(t.Name, l, volumes))
	}
	for _, r := range t.Rules {
		rule := &api.ISCSIRule{Initiator: r.Initiator, Cidr: r.CIDR}
		if r.LUNs != nil {
			rule.Mask = &api.LUNMask{Numbers: wide(r.LUNs)}
		}
		out.Rules = append(out.Rules, rule)
	}
	for _, s := range a.sessionsHere(t.Name) {
		if s.Target == t.Name {
			out.Sessions++
		}
	}
	return out
}

func presentLUN(target string, l meta.ISCSILUN, volumes map[block.VolumeID]block.Geometry) *api.ISCSILUN {
	v := volumes[l.Volume]
	return &api.ISCSILUN{Target: target, Number: uint32(l.Number), VolumeId: l.Volume.String(), Volume: v.Name,
		SizeBytes: v.SizeBytes}
}

func wide(luns []uint16) []uint32 {
	out := make([]uint32, len(luns))
	for i, n := range luns {
		out[i] = uint32(n)
	}
	return out
}

func ruleOf(r *api.ISCSIRule) (out meta.ISCSIRule, err error) {
	out = meta.ISCSIRule{Initiator: r.GetInitiator(), CIDR: r.GetCidr()}
	if r.GetMask() == nil {
		return out, nil
	}
	out.LUNs = []uint16{}
	for _, n := range r.Mask.Numbers {
		if n > meta.MaxLUN {
			return out, block.Errorf(block.Invalid, "LUN %d: use 0 to %d", n, meta.MaxLUN)
		}
		out.LUNs = append(out.LUNs, uint16(n))
	}
	return out, nil
}

// ShowTarget implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) ShowTarget(ctx context.Context, r *api.ShowTargetRequest) (*api.ISCSITarget, error) {
	c, volumes, err := a.all(ctx)
	if err != nil {
		return nil, err
	}
	t, err := c.Target(r.Name)
	if err != nil {
		return nil, err
	}
	return a.present(t, volumes), nil
}

// SetTarget implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) SetTarget(ctx context.Context, r *api.SetTargetRequest) (*api.ISCSITarget, error) {
	if r.Chap == nil && r.Redirect == nil {
		return nil, block.Errorf(block.Invalid, "no setting was given")
	}
	if r.Redirect != nil {
		if err := meta.SetISCSIRedirect(ctx, a.store, r.Name, *r.Redirect); err != nil {
			return nil, err
		}
	}
	if r.Chap != nil {
		if err := meta.SetISCSIChap(ctx, a.store, r.Name, *r.Chap); err != nil {
			return nil, err
		}
	}
	a.settle(ctx, 0)
	if r.Name == meta.ISCSIDiscovery {
		return &api.ISCSITarget{Name: r.Name, Chap: r.GetChap()}, nil
	}
	return a.ShowTarget(ctx, &api.ShowTargetRequest{Name: r.Name})
}

// RemoveTarget implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) RemoveTarget(ctx context.Context,
	r *api.RemoveTargetRequest) (*api.SessionsEnded, error) {
	before := a.targets.Withdrawn()
	if !r.Force {
		if err := a.unused(ctx, r.Name, "target "+r.Name, nil); err != nil {
			return nil, err
		}
	}
	if err := meta.RemoveISCSITarget(ctx, a.store, r.Name); err != nil {
		return nil, err
	}
	a.log.Info("iSCSI target removed", "target", r.Name)
	return a.settle(ctx, before), nil
}

// unused returns an error if a target has sessions, or might have sessions at a gateway that does not answer. sees
// is an optional filter: if it is not nil, only the sessions that it accepts are counted.
func (a iscsiAPI) unused(ctx context.Context, target, what string, sees func(*api.ISCSISession) bool) error {
	all, err := a.ListSessions(ctx, &api.ListSessionsRequest{Target: target})
	if err != nil {
		return err
	}
	var who []string
	for _, s := range all.Sessions {
		if sees == nil || sees(s) {
			who = append(who, s.Initiator)
		}
	}
	slices.Sort(who)
	switch who = slices.Compact(who); {
	case len(who) > 0:
		return block.Errorf(block.Busy, "%s is in use by %s: log out there first, or use --force, which cuts them off",
			what, strings.Join(who, ", "))
	case len(all.Silent) > 0:
		return block.Errorf(block.Busy,
			"%s may be in use at gateway %s, which does not answer: use --force to go on anyway",
			what, strings.Join(all.Silent, ", "))
	}
	return nil
}

// AddLUN implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) AddLUN(ctx context.Context, r *api.AddLUNRequest) (*api.ISCSILUN, error) {
	v, s, err := a.catalog.FindAny(ctx, r.Volume)
	if err != nil {
		return nil, err
	}
	number := meta.AnyLUN
	if r.Number != nil {
		number = int(*r.Number)
	}
	var got uint16
	g := v.Geometry()
	if s == nil {
		_, got, err = meta.AddISCSILUN(ctx, a.store, r.Target, v.ID, number)
	} else {
		g = s.Geometry(v)
		if err = a.readable(ctx, v, *s); err == nil {
			_, got, err = meta.AddSnapshotLUN(ctx, a.store, r.Target, v.ID, s.ID, number)
		}
	}
	if err != nil {
		return nil, err
	}
	a.log.Info("LUN added", "target", r.Target, "lun", got, "volume", g.Name)
	a.settle(ctx, 0)
	lun := meta.ISCSILUN{Number: got, Volume: g.ID}
	return presentLUN(r.Target, lun, map[block.VolumeID]block.Geometry{g.ID: g}), nil
}

// RemoveLUN implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) RemoveLUN(ctx context.Context, r *api.RemoveLUNRequest) (*api.ISCSILUN, error) {
	c, volumes, err := a.all(ctx)
	if err != nil {
		return nil, err
	}
	t, err := c.Target(r.Target)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(t.LUNs, func(l meta.ISCSILUN) bool {
		if r.Number != nil {
			return uint32(l.Number) == *r.Number
		}
		return strings.EqualFold(volumes[l.Volume].Name, r.Volume)
	})
	if i < 0 && r.Number == nil {
		i = slices.IndexFunc(t.LUNs, func(l meta.ISCSILUN) bool { return l.Volume.String() == r.Volume })
	}
	if i < 0 && r.Number != nil {
		return nil, block.Errorf(block.NotFound, "target %s has no LUN %d", r.Target, *r.Number)
	}
	if i < 0 {
		return nil, block.Errorf(block.NotFound, "volume %q is no LUN of target %s", r.Volume, r.Target)
	}
	l := presentLUN(r.Target, t.LUNs[i], volumes)
	if !r.Force {
		sees := func(s *api.ISCSISession) bool { return slices.Contains(s.Luns, l.Number) }
		if err := a.unused(ctx, r.Target, "the LUN", sees); err != nil {
			return nil, err
		}
	}
	if _, err := meta.RemoveISCSILUN(ctx, a.store, r.Target, t.LUNs[i].Number); err != nil {
		return nil, err
	}
	a.log.Info("LUN removed", "target", r.Target, "lun", l.Number, "volume", l.Volume)
	a.settle(ctx, 0)
	return l, nil
}

// AddRule implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) AddRule(ctx context.Context, r *api.AddRuleRequest) (*api.SessionsEnded, error) {
	before := a.targets.Withdrawn()
	rule, err := ruleOf(r.Rule)
	if err == nil {
		_, err = meta.PutISCSIRule(ctx, a.store, r.Target, rule)
	}
	if err != nil {
		return nil, err
	}
	a.log.Info("iSCSI access rule added", "target", r.Target, "rule", rule.Subject())
	return a.settle(ctx, before), nil
}

// RemoveRule implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) RemoveRule(ctx context.Context, r *api.RemoveRuleRequest) (*api.SessionsEnded, error) {
	before := a.targets.Withdrawn()
	rule, err := ruleOf(r.Rule)
	if err == nil {
		_, err = meta.RemoveISCSIRule(ctx, a.store, r.Target, rule)
	}
	if err != nil {
		return nil, err
	}
	a.log.Info("iSCSI access rule removed", "target", r.Target, "rule", rule.Subject())
	return a.settle(ctx, before), nil
}

func presentAccount(a *meta.ISCSIAccount) *api.ISCSIAccount {
	return &api.ISCSIAccount{Name: a.Name, Mutual: a.Mutual, Targets: a.Targets}
}

// CreateAccount implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) CreateAccount(ctx context.Context,
	r *api.CreateAccountRequest) (*api.ISCSIAccount, error) {
	account, err := meta.CreateISCSIAccount(ctx, a.store, r.Name, meta.Secret(r.Secret), r.Mutual)
	if err != nil {
		return nil, err
	}
	a.log.Info("iSCSI account created", "account", r.Name)
	return presentAccount(&account), nil
}

// ListAccounts implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) ListAccounts(ctx context.Context,
	r *api.ListAccountsRequest) (*api.ListAccountsResponse, error) {
	c, err := meta.LoadISCSI(ctx, a.store)
	if err != nil {
		return nil, err
	}
	out := &api.ListAccountsResponse{}
	for _, account := range c.Accounts {
		out.Accounts = append(out.Accounts, presentAccount(account))
	}
	slices.SortFunc(out.Accounts, func(a, b *api.ISCSIAccount) int { return cmp.Compare(a.Name, b.Name) })
	out.Accounts, out.NextPageToken, err = pageOf(r, out.Accounts, (*api.ISCSIAccount).GetName)
	return out, err
}

// SetSecret implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) SetSecret(ctx context.Context, r *api.SetSecretRequest) (*api.ISCSIAccount, error) {
	account, err := meta.SetISCSISecret(ctx, a.store, r.Name, meta.Secret(r.Secret))
	if err != nil {
		return nil, err
	}
	a.log.Info("iSCSI secret changed", "account", r.Name)
	a.settle(ctx, 0)
	return presentAccount(&account), nil
}

// AssignAccount implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) AssignAccount(ctx context.Context,
	r *api.AssignAccountRequest) (*api.SessionsEnded, error) {
	before := a.targets.Withdrawn()
	change := meta.AssignISCSIAccount
	if r.Remove {
		change = meta.UnassignISCSIAccount
	}
	if _, err := change(ctx, a.store, r.Name, r.Target); err != nil {
		return nil, err
	}
	if r.Remove {
		a.log.Info("iSCSI account removed from a target", "account", r.Name, "target", r.Target)
	} else {
		a.log.Info("iSCSI account added to a target", "account", r.Name, "target", r.Target)
	}
	return a.settle(ctx, before), nil
}

// RemoveAccount implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) RemoveAccount(ctx context.Context,
	r *api.RemoveAccountRequest) (*api.SessionsEnded, error) {
	before := a.targets.Withdrawn()
	if err := meta.RemoveISCSIAccount(ctx, a.store, r.Name, r.Force); err != nil {
		return nil, err
	}
	a.log.Info("iSCSI account removed", "account", r.Name)
	return a.settle(ctx, before), nil
}

// sessionsHere returns the sessions at this gateway. If target is not empty, it returns only those
// of that target.
func (a iscsiAPI) sessionsHere(target string) (out []*api.ISCSISession) {
	for _, s := range a.targets.Sessions() {
		if target == "" || s.Target == target {
			out = append(out, &api.ISCSISession{
				Gateway:   a.id,
				Tsih:      uint32(s.TSIH),
				Initiator: s.Initiator,
				Address:   s.Addr,
				Target:    s.Target,
				Account:   s.User,
				Luns:      wide(s.LUNs),
				SinceUnix: s.Since.Unix(),
				Commands:  s.Commands,
				InFlight:  uint32(s.InFlight),
			})
		}
	}
	return out
}

// ListSessions implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) ListSessions(ctx context.Context,
	r *api.ListSessionsRequest) (*api.ListSessionsResponse, error) {
	out := &api.ListSessionsResponse{Sessions: a.sessionsHere(r.Target)}
	if r.Forwarded {
		return out, nil
	}
	gateways, err := meta.ListGateways(ctx, a.store)
	if err != nil {
		return nil, err
	}
	for _, answer := range queryOthers(ctx, a.Server, gateways, peers.CallTimeout,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*api.ListSessionsResponse, error) {
			return api.NewISCSIAdminClient(conn).ListSessions(ctx,
				&api.ListSessionsRequest{Target: r.Target, Forwarded: true})
		}) {
		if answer.err != nil {
			out.Silent = append(out.Silent, answer.gateway)
		}
		out.Sessions = append(out.Sessions, answer.value.GetSessions()...)
	}
	out.Sessions, out.NextPageToken, err = pageOf(r, out.Sessions, (*api.ISCSISession).Key)
	return out, err
}

// callGateway forwards a request to another gateway. The error has kind Unavailable if that gateway
// does not answer.
func (s *Server) callGateway(ctx context.Context, g meta.GatewayMeta,
	request func(context.Context, api.ISCSIAdminClient) error) error {
	return peers.CallGateway(ctx, peers.CallTimeout, s.others.Creds, g,
		func(ctx context.Context, conn grpc.ClientConnInterface) error {
			return request(ctx, api.NewISCSIAdminClient(conn))
		})
}

// CloseSession implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) CloseSession(ctx context.Context,
	r *api.CloseSessionRequest) (out *api.ISCSISession, err error) {
	if r.Gateway != "" && r.Gateway != a.id && !r.Forwarded {
		gateways, err := meta.ListGateways(ctx, a.store)
		if err != nil {
			return nil, err
		}
		i := slices.IndexFunc(gateways, func(g meta.GatewayMeta) bool { return g.ID == r.Gateway })
		if i < 0 {
			return nil, block.Errorf(block.NotFound, "there is no gateway %q", r.Gateway)
		}
		err = a.callGateway(ctx, gateways[i], func(ctx context.Context, rpc api.ISCSIAdminClient) (err error) {
			out, err = rpc.CloseSession(ctx, &api.CloseSessionRequest{Gateway: r.Gateway, Tsih: r.Tsih,
				Forwarded: true})
			return err
		})
		return out, err
	}
	all := a.sessionsHere("")
	i := slices.IndexFunc(all, func(s *api.ISCSISession) bool { return s.Tsih == r.Tsih })
	if i < 0 || r.Tsih > 1<<16-1 {
		return nil, block.Errorf(block.NotFound,
			"gateway %s has no iSCSI session %d; `firn iscsi session ls` lists them", a.id, r.Tsih)
	}
	if there, err := a.targets.CloseSession(ctx, uint16(r.Tsih)); err != nil {
		return nil, block.Wrap(block.Unavailable, err,
			"the session's connection is closed; its tasks have not ended yet")
	} else if !there {
		return nil, block.Errorf(block.NotFound, "the session has just ended")
	}
	a.log.Info("iSCSI session closed, as ordered",
		"session", r.Tsih, "initiator", all[i].Initiator, "target", all[i].Target)
	return all[i], nil
}
