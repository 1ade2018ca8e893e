package client

import (
	"testing"

	"firn.io/firn/api"
)

func TestLimitsThatAGatewayIgnoresAreAnError(t *testing.T) {
	for _, request := range []any{&api.CreateVolumeRequest{IopsLimit: 100},
		&api.SetVolumeRequest{BandwidthLimit: new(int64(1 << 20))}} {
		if confirmLimits(request, &api.Volume{}) == nil {
			t.Errorf("%v succeeds without effect", request)
		}
		if err := confirmLimits(request, &api.Volume{IopsLimit: 100, BandwidthLimit: 1 << 20}); err != nil {
			t.Error(err)
		}
	}
}
