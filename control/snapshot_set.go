package control

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// setPart is one gateway's part in a set of snapshots. Its steps are those of clusterpb.SetStep.
type setPart interface {
	step(context.Context, *api.SetStep) (*api.SetAnswer, error)
	// close releases the volumes, so that writes and other snapshots can proceed.
	close()
}

// gatewayShare is one gateway's setPart. The field "at" holds the positions of that gateway's snapshots
// within the set.
type gatewayShare struct {
	setPart
	at []int
}

// takeSet takes snapshots of several volumes at one instant: see cluster.TakeSet. Volumes without an owner are
// attached to this gateway.
func (s *Server) takeSet(ctx context.Context, all []namedSnapshot) (err error) {
	owned, err := meta.ListOwners(ctx, s.store)
	if err != nil {
		return err
	}
	o := &setOwners{s: s, ctx: ctx}
	var volumes []block.VolumeID
	var want []meta.Snapshot
	for _, one := range all {
		volumes, want = append(volumes, one.volume.ID), append(want, one.Snapshot)
		o.members = append(o.members, &api.SetMember{VolumeId: one.volume.ID.String(), SnapshotId: one.ID.String(),
			Gateway: cmp.Or(owned[one.volume.ID].Gateway, s.id)})
	}
	cluster.TakeSet(o, volumes, want, func(taken []meta.Snapshot, failed error) {
		for i, one := range taken {
			all[i].Snapshot = one
		}
		err = failed
	})
	return err
}

// setOwners implements cluster.SetOwners by blocking, so each done is called before the method returns.
type setOwners struct {
	s       *Server
	ctx     context.Context
	members []*api.SetMember
	shares  []gatewayShare
}

// open attaches all volumes, which may take longer than a hold lasts.
func (o *setOwners) open() (err error) {
	var owners []string
	for _, m := range o.members {
		owners = append(owners, m.Gateway)
	}
	if o.shares, err = o.s.shares(o.ctx, owners); err != nil {
		return err
	}
	return tryTogether(o.shares, func(p gatewayShare) error {
		_, err := p.step(o.ctx, &api.SetStep{Kind: api.SetStep_OPEN, Members: o.members})
		return err
	})
}

func (o *setOwners) Hold(done func([]cluster.Hold, error)) {
	if err := o.open(); err != nil {
		done(nil, err)
		return
	}
	holds := make([]cluster.Hold, len(o.members))
	err := tryTogether(o.shares, func(p gatewayShare) error {
		got, err := p.step(o.ctx, &api.SetStep{Kind: api.SetStep_HOLD})
		if err == nil && len(got.Held) != len(p.at) {
			return block.Errorf(block.Internal, "a gateway holds %d of %d volumes", len(got.Held), len(p.at))
		}
		for j, h := range got.GetHeld() {
			holds[p.at[j]] = cluster.Hold{By: block.Nonce(h.Nonce), Now: block.Generation(h.Generation)}
		}
		return err
	})
	done(holds, err)
}

func (o *setOwners) Take(next []block.Generation, done func(error)) {
	done(tryTogether(o.shares, func(p gatewayShare) error {
		step := &api.SetStep{Kind: api.SetStep_TAKE}
		for _, i := range p.at {
			step.Generations = append(step.Generations, uint64(next[i]))
		}
		_, err := p.step(o.ctx, step)
		return err
	}))
}

func (o *setOwners) Release(done func()) {
	_ = tryTogether(o.shares, func(p gatewayShare) error { p.close(); return nil })
	done()
}

func (o *setOwners) Catalog(work func(context.Context, meta.Store) error, done func(error)) {
	done(work(o.ctx, o.s.store))
}

func (o *setOwners) Abandon(set []meta.Member, done func()) {
	o.s.abandon(o.ctx, set)
	done()
}

// shares returns one share for each distinct gateway in owners. The caller closes the shares, even after an error.
func (s *Server) shares(ctx context.Context, owners []string) (out []gatewayShare, err error) {
	for i, id := range owners {
		if j := slices.IndexFunc(out, func(p gatewayShare) bool { return owners[p.at[0]] == id }); j >= 0 {
			out[j].at = append(out[j].at, i)
			continue
		}
		var p setPart = &localPart{s: s}
		if id != s.id {
			if p, err = s.remotePart(ctx, id); err != nil {
				return out, err
			}
		}
		out = append(out, gatewayShare{p, []int{i}})
	}
	return out, nil
}

// abandon removes the snapshots of a set, unless the set was finished. It runs even if ctx has ended.
func (s *Server) abandon(ctx context.Context, set []meta.Member) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), peers.CallTimeout)
	defer cancel()
	if err := meta.AbandonSet(ctx, s.store, set); err != nil {
		s.log.Warn("cannot remove snapshots that were not taken at one instant", "err", err,
			"remedy", "remove those that `firn snapshot ls` lists as taking, or as recovered-N")
	}
}

// localPart is this gateway's part in a set.
type localPart struct {
	s       *Server
	next    api.SetStep_Kind
	set     []meta.Member
	volumes []*heldVolume
}

type heldVolume struct {
	*gateway.Handle
	client *cluster.Client
	held   *cluster.Held // nil before HOLD
	next   block.Generation
}

func (p *localPart) step(ctx context.Context, q *api.SetStep) (*api.SetAnswer, error) {
	switch kind := q.Kind; {
	case kind != p.next:
	case kind == api.SetStep_OPEN && len(q.Members) <= meta.MaxSnapshotSet:
		p.next++
		return &api.SetAnswer{}, p.open(ctx, q.Members)
	case kind == api.SetStep_HOLD:
		p.next++
		return p.hold(ctx)
	case kind == api.SetStep_TAKE && len(q.Generations) == len(p.volumes):
		p.next++
		return &api.SetAnswer{}, p.take(ctx, q.Generations)
	}
	return nil, block.Errorf(block.Invalid, "step %v of a set of snapshots is out of order or malformed", q.Kind)
}

// open opens the members that are assigned to this gateway, and attaches them if necessary. They stay
// attached until close.
func (p *localPart) open(ctx context.Context, members []*api.SetMember) error {
	for _, m := range members {
		volume, badVolume := block.ParseUUID(m.VolumeId)
		snapshot, badSnapshot := block.ParseUUID(m.SnapshotId)
		if err := cmp.Or(badVolume, badSnapshot); err != nil {
			return block.Wrap(block.Invalid, err, "member of a set of snapshots")
		}
		p.set = append(p.set, meta.Member{Volume: volume, Snapshot: snapshot})
		if m.Gateway != p.s.id {
			continue
		}
		h, err := p.s.open(ctx, volume, gateway.Use{})
		if err != nil {
			return err
		}
		p.volumes = append(p.volumes, &heldVolume{Handle: h, client: p.s.catalog.client.For(volume)})
	}
	return nil
}

func (p *localPart) hold(ctx context.Context) (*api.SetAnswer, error) {
	out := &api.SetAnswer{}
	for _, v := range p.volumes {
		h, err := loop.Await(ctx, v.client.Loop(),
			func(done func(*cluster.Held, error)) { v.client.StartHold(v.Geometry().ID, done) },
			func(h *cluster.Held) { v.client.Loop().Post(h.Release) })
		if err != nil {
			return nil, err
		}
		v.held = h
		out.Held = append(out.Held, &api.HeldVolume{Nonce: uint64(h.By), Generation: uint64(h.Now)})
	}
	return out, nil
}

func (p *localPart) take(ctx context.Context, next []uint64) error {
	for i, v := range p.volumes {
		v.next = block.Generation(next[i])
	}
	return tryTogether(p.volumes, func(v *heldVolume) error {
		_, err := loop.Await(ctx, v.client.Loop(), func(done func(struct{}, error)) {
			v.held.Take(ctx, v.next, func(err error) { done(struct{}{}, err) })
		}, nil)
		return err
	})
}

func (p *localPart) close() {
	for _, v := range p.volumes {
		if v.held != nil {
			v.client.Loop().Post(v.held.Release)
		}
		v.Release()
	}
}

// JoinSet implements clusterpb.SnapshotsServer.
func (a snapshotAPI) JoinSet(stream api.Snapshots_JoinSetServer) (err error) {
	ctx, p := stream.Context(), &localPart{s: a.Server}
	defer func() {
		p.close()
		if err != nil { // the gateway that coordinates the set may be dead
			a.abandon(ctx, p.set)
		}
	}()
	for {
		q, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		answer, err := p.step(ctx, q)
		if err == nil {
			err = stream.Send(answer)
		}
		if err != nil {
			return err
		}
	}
}

// setTime is the timeout for another gateway's whole part in a set: its steps, and the calls to etcd between them.
const setTime = snapshotTime + 3*peers.CallTimeout

// remotePart is another gateway's part in a set.
type remotePart struct {
	gateway meta.GatewayMeta
	open    func() (api.Snapshots_JoinSetClient, error)
	stream  api.Snapshots_JoinSetClient // nil before the first step
	end     func()                      // aborts the stream
}

func (s *Server) remotePart(ctx context.Context, id string) (*remotePart, error) {
	g, err := s.registered(ctx, id)
	if err != nil {
		return nil, err
	}
	ctx, conn, end, err := peers.DialGateway(ctx, setTime, s.others.Creds, g)
	return &remotePart{gateway: g, end: end, open: func() (api.Snapshots_JoinSetClient, error) {
		return api.NewSnapshotsClient(conn).JoinSet(ctx)
	}}, err
}

func (p *remotePart) step(_ context.Context, q *api.SetStep) (answer *api.SetAnswer, err error) {
	limit := peers.CallTimeout
	if q.Kind == api.SetStep_TAKE {
		limit = snapshotTime
	}
	defer time.AfterFunc(limit, p.end).Stop()
	if p.stream == nil {
		p.stream, err = p.open()
	}
	if err == nil {
		_ = p.stream.Send(q) // if Send fails, Recv returns the reason
		answer, err = p.stream.Recv()
	}
	return answer, ownerError(p.gateway, err)
}

// ownerError converts the gRPC status of a call to a volume's owner into an error with a kind.
func ownerError(g meta.GatewayMeta, err error) error {
	known, st := api.FromStatus(err, g.Addr), status.Convert(err)
	switch {
	case err == nil || len(st.Details()) > 0 || errors.Is(known, api.ErrNoTLS):
		return known
	case st.Code() == codes.Unimplemented:
		return block.Errorf(block.Unsupported,
			"a volume is attached to gateway %s, whose older build cannot do this: upgrade it first", g.ID)
	}
	return block.Errorf(block.Unavailable,
		"a volume is attached to gateway %s, which does not answer at %s: try again, or see `firn health`",
		g.ID, g.Addr)
}

func (p *remotePart) close() {
	defer p.end()
	if p.stream != nil && p.stream.CloseSend() == nil {
		defer time.AfterFunc(peers.CallTimeout, p.end).Stop()
		_, _ = p.stream.Recv() // the stream ends once the volumes are ready for another snapshot
	}
}
