package backup

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// noLimits is a cluster that refuses limits, and the terminal of its user.
type noLimits struct {
	api.AdminClient
	progress.Reporter
	refusal error
	v       api.Volume
	warned  string
}

func (c *noLimits) Warn(text string) { c.warned += text }

func (c *noLimits) ShowVolume(context.Context, *api.ShowVolumeRequest, ...grpc.CallOption) (*api.Volume, error) {
	return &c.v, nil
}

func (c *noLimits) SetVolume(_ context.Context, r *api.SetVolumeRequest, _ ...grpc.CallOption) (*api.Volume, error) {
	if r.IopsLimit != nil || r.BandwidthLimit != nil {
		return nil, c.refusal
	}
	c.v.QuotaBytes, c.v.ReadOnly = r.GetQuotaBytes(), r.GetReadOnly()
	return &c.v, nil
}

func TestRestoreFinishesWithoutLimitsBesideAnOlderGateway(t *testing.T) {
	cases := map[block.Kind]bool{block.Unsupported: true, block.Invalid: true, block.Unavailable: false}
	for kind, finishes := range cases {
		c := &noLimits{Reporter: progress.Discard, refusal: block.Errorf(kind, "refused")}
		err := settle(t.Context(), image.Remote{Client: &client.Client{Admin: c}, Reporter: c}, &c.v,
			store.Settings{QuotaBytes: 1 << 30, ReadOnly: true, IOPSLimit: 50, BandwidthLimit: 1 << 20})
		if (err == nil) != finishes || strings.Contains(c.warned, "iops=50 bandwidth=1M") != finishes {
			t.Errorf("%v: %v, with the warning %q", kind, err, c.warned)
		}
		if c.v.QuotaBytes == 0 || !c.v.ReadOnly {
			t.Errorf("%v: other settings are missing: %v", kind, &c.v)
		}
	}
}
