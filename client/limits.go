package client

import (
	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// limitsRequest creates or changes a volume.
type limitsRequest interface {
	GetIopsLimit() int64
	GetBandwidthLimit() int64
}

// confirmLimits fails if a gateway has ignored the limits in a request, as older builds do (O3).
func confirmLimits(request, response any) error {
	want, limits := request.(limitsRequest)
	v, volume := response.(*api.Volume)
	if limits && volume &&
		(want.GetIopsLimit() != 0 && v.IopsLimit == 0 || want.GetBandwidthLimit() != 0 && v.BandwidthLimit == 0) {
		return block.Errorf(block.Unsupported,
			"volume %q has the other settings, but no limits: upgrade the gateway, then use `firn volume set`", v.Name)
	}
	return nil
}
