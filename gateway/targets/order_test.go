package targets

import (
	"context"
	"sync/atomic"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
)

// departedClient is a frontend that notes whether a change has waited for it.
type departedClient struct{ awaited atomic.Bool }

func (*departedClient) Users(block.VolumeID) []meta.Host { return nil }
func (*departedClient) Review(context.Context) error     { return nil }

func (*departedClient) Disconnect(context.Context, block.VolumeID, gateway.Release) (int, error) {
	return 0, nil
}

func (c *departedClient) AwaitBacklog(_ context.Context, _ block.VolumeID, before access.Step) error {
	c.awaited.Store(before == access.ISCSIChange)
	return nil
}

func TestChangesWaitForDepartedNBDClients(t *testing.T) {
	t.Parallel()
	ctx, s := t.Context(), newBench(t).sides[0]
	d := s.enter(t)
	for name, change := range map[string]func() error{
		"write": func() error { return d.WriteAt(ctx, make([]byte, block.Size), 0, 0) },
		"trim":  func() error { return d.Trim(ctx, 0, block.Size, 0) },
		"zero":  func() error { return d.WriteZeroes(ctx, 0, block.Size, 0) },
	} {
		if err := past(change); err != nil || !s.nbd.awaited.Swap(false) {
			t.Errorf("a %s has not waited: %v", name, err)
		}
	}
}
