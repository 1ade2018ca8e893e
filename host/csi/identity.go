package csi

import (
	"context"

	"github.com/container-storage-interface/spec/lib/go/csi"
)

// identityService implements the service that says what the driver is.
type identityService struct {
	csi.UnimplementedIdentityServer
	*driver
}

// GetPluginInfo implements csi.IdentityServer.
func (i *identityService) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse,
	error) {
	return &csi.GetPluginInfoResponse{Name: i.name, VendorVersion: i.version}, nil
}

// Probe implements csi.IdentityServer. A running driver always reports ready. Kubernetes would restart it
// otherwise, which would not bring a gateway back.
func (i *identityService) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

// GetPluginCapabilities implements csi.IdentityServer.
func (i *identityService) GetPluginCapabilities(context.Context,
	*csi.GetPluginCapabilitiesRequest) (*csi.GetPluginCapabilitiesResponse, error) {
	services := []csi.PluginCapability_Service_Type{csi.PluginCapability_Service_CONTROLLER_SERVICE,
		csi.PluginCapability_Service_GROUP_CONTROLLER_SERVICE}
	if i.zone != "" {
		services = append(services, csi.PluginCapability_Service_VOLUME_ACCESSIBILITY_CONSTRAINTS)
	}
	out := &csi.GetPluginCapabilitiesResponse{Capabilities: []*csi.PluginCapability{{
		Type: &csi.PluginCapability_VolumeExpansion_{VolumeExpansion: &csi.PluginCapability_VolumeExpansion{
			Type: csi.PluginCapability_VolumeExpansion_ONLINE}}}}}
	for _, s := range services {
		out.Capabilities = append(out.Capabilities, &csi.PluginCapability{
			Type: &csi.PluginCapability_Service_{Service: &csi.PluginCapability_Service{Type: s}}})
	}
	return out, nil
}

// topology returns where volumes can be used, or nil if that is everywhere.
func (d *driver) topology() *csi.Topology {
	if d.zone == "" {
		return nil
	}
	return &csi.Topology{Segments: map[string]string{d.zoneKey(): d.zone}}
}

func (d *driver) zoneKey() string { return d.name + "/zone" }

// isIn reports whether volumes can be used in t.
func (d *driver) isIn(t *csi.Topology) bool {
	return d.zone == "" || t.GetSegments()[d.zoneKey()] == d.zone
}
