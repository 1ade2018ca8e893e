package control

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// createKeyed creates a volume, always with the same idempotency key.
func (g *labGateway) createKeyed(who, name string) (*api.Volume, error) {
	ctx := metadata.NewIncomingContext(authz.With(g.life, authz.Principal{Names: []string{who}}),
		metadata.Pairs(api.IdempotencyKey, "k"))
	r := &api.CreateVolumeRequest{Name: name, SizeBytes: 1 << 20}
	answer, err := g.answerRepeats(ctx, r, &grpc.UnaryServerInfo{FullMethod: api.Admin_CreateVolume_FullMethodName},
		func(ctx context.Context, _ any) (any, error) { return g.admin.CreateVolume(ctx, r) })
	v, _ := answer.(*api.Volume)
	return v, err
}

func TestRepeatAfterAKilledCreation(t *testing.T) {
	atEachMoment(t, 5, func(l *lab, moment int64) bool {
		first := l.startGateway("gw1")
		first.txnFuse.Store(moment)
		_, _ = first.createKeyed("ann", "v") // fails if the gateway dies
		died := first.died()
		first.kill()
		g := l.startGateway("gw2")
		if v, err := g.createKeyed("ann", "v"); err != nil || v.Id != g.show("v").Id || v.State != string(meta.Ready) {
			l.Errorf("the repeat gives %v, %v", v, err)
		}
		return died
	})
}

func TestRepeatsOfOneKey(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1")
		refused := func(who, name string, want block.Kind) {
			if _, err := g.createKeyed(who, name); !errors.Is(err, want) {
				l.Errorf("%s creates %q: %v, want %v", who, name, err, want)
			}
		}
		refused("ann", "bad name", block.Invalid)
		l.ok(nil, tryTogether(make([]int, 4), func(int) error { _, err := g.createKeyed("ann", "v"); return err }))
		refused("bob", "v", block.Exists)
		refused("ann", "w", block.Invalid)

		id := g.show("v").Id
		l.ok(g.admin.RemoveVolume(g.life, &api.RemoveVolumeRequest{Name: "v"}))
		v, err := g.createKeyed("ann", "v")
		if all, _ := g.Volumes(g.life); err != nil || v.Id != id || len(all) > 0 {
			l.Errorf("a late repeat gives %v, %v, and leaves %v", v, err, all)
		}
	})
}

func TestRepeatsAreForgotten(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("gw1")
		const share = meta.MaxRequests / 256
		old := meta.RequestMeta{Began: time.Now().Add(-repeatTime - time.Second).Unix(), Answer: []byte("old"),
			Attempts: []block.VolumeID{block.NewUUID()}}
		for i := range byte(share + 1) {
			l.ok(nil, meta.ChangeRequest(g.life, g.store, [32]byte{0, i},
				func(r *meta.RequestMeta) (bool, error) { *r = old; return true, nil }))
		}
		for i := range byte(share + 1) {
			if r, err := meta.GetRequest(g.life, g.store, [32]byte{0, i}); err != nil || (r.V == 0) != (i == 0) {
				l.Errorf("record %d is %v: %v", i, r, err)
			}
		}
		c := keyedCall{g.Server, [32]byte{0, 1}, []byte("new"), block.NewUUID()}
		if answer, first, err := c.begin(g.life); answer != nil || first != c.id || err != nil {
			l.Errorf("a key of yesterday gives %v, %v", answer, err)
		}
	})
}
