package csi

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/attach"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// volumePlan is a request for a volume that has been checked.
type volumePlan struct {
	req       *api.CreateVolumeRequest
	from      contentSource
	policy    *api.SetBackupPolicyRequest // nil leaves the cluster's default
	encrypted bool
	mounted   bool // it is to have a file system
}

// plan checks a request, and changes nothing.
func (c *controllerService) plan(ctx context.Context, r *csi.CreateVolumeRequest) (p volumePlan, err error) {
	if err := cmp.Or(missing("name", r.Name), checkUses(r.VolumeCapabilities), c.reaches(r)); err != nil {
		return p, err
	}
	if p.from, err = c.originOf(ctx, r.VolumeContentSource); errors.Is(err, block.NotFound) {
		if _, lookup := c.show(ctx, nameFor(r.Name)); !errors.Is(lookup, block.NotFound) {
			p.from, err = contentSource{gone: true}, lookup
		}
	}
	if err != nil {
		return p, err
	}
	if p.encrypted, err = isEncrypted(r.Parameters); err != nil {
		return p, err
	}
	for _, key := range []string{encryptedKey, policyKey} {
		if _, ok := r.MutableParameters[key]; ok {
			return p, block.Errorf(block.Invalid, "parameter %s cannot be changed later: set it in the StorageClass",
				key)
		}
	}
	p.mounted = r.VolumeCapabilities[0].GetMount() != nil
	least := p.from.bytes
	if r.VolumeContentSource == nil {
		least = smallest(r.VolumeCapabilities, p.encrypted)
	} else if p.encrypted {
		least = max(least, attach.MinEncryptedBytes)
	}
	size, err := sizeFor(r.CapacityRange, least)
	if err != nil {
		return p, err
	}
	parameters := map[string]string{}
	maps.Copy(parameters, r.Parameters)
	maps.Copy(parameters, r.MutableParameters)
	if p.req, err = creation(nameFor(r.Name), size, parameters); err != nil {
		return p, err
	}
	if _, named := parameters["block-size"]; named && p.from.volume != "" && p.req.BlockSize != p.from.blockSize {
		return p, block.Errorf(block.Invalid,
			"a copy has the blocks of its origin, %d bytes, but its class asks for %d: use the class of the origin",
			p.from.blockSize, p.req.BlockSize)
	}
	if text, ok := parameters[policyKey]; ok {
		if p.policy, err = parsePolicy(text); err != nil {
			return p, err
		}
		// A refusal here is final, and Kubernetes would forget a volume that an earlier call has made.
		if _, err = c.show(ctx, p.req.Name); errors.Is(err, block.NotFound) {
			err = c.setPolicy(ctx, p.policy)
		}
	}
	return p, err
}

// CreateVolume implements csi.ControllerServer.
func (c *controllerService) CreateVolume(ctx context.Context, r *csi.CreateVolumeRequest) (*csi.CreateVolumeResponse,
	error) {
	if _, ok := r.Parameters[sharedKey]; ok {
		return c.createDir(ctx, r)
	}
	p, err := c.plan(ctx, r)
	if err != nil {
		return nil, err
	}
	req := p.req
	end, err := c.begin("volume " + req.Name)
	if err != nil {
		return nil, err
	}
	defer end()
	var v *api.Volume
	if p.from.volume != "" {
		v, err = c.clone(ctx, p)
	} else if !p.from.gone {
		err = c.remote.Call(func(rpc *client.Client) (err error) {
			v, err = rpc.Admin.CreateVolume(ctx, req)
			return err
		})
	}
	if p.from.gone || errors.Is(err, block.Exists) {
		v, err = c.existing(ctx, req, r.CapacityRange, p.from)
	}
	// An older gateway may have created the volume without its limits.
	if err == nil &&
		(r.VolumeContentSource != nil || v.IopsLimit < req.IopsLimit || v.BandwidthLimit < req.BandwidthLimit) {
		err = c.set(ctx, v, &api.SetVolumeRequest{QuotaBytes: &req.QuotaBytes,
			IopsLimit: &req.IopsLimit, BandwidthLimit: &req.BandwidthLimit,
			TierAfterSeconds: &req.TierAfterSeconds}) // other volumes get these when they are created
	}
	if err == nil && v.Ancestors >= meta.MaxAncestors {
		err = c.chains.endChain(ctx, v)
	}
	if err == nil && p.policy != nil {
		if err = c.setPolicy(ctx, p.policy, v.Id); err != nil { // after other codes, Kubernetes forgets the volume
			err = block.Errorf(block.Unavailable, "volume %s has no backups yet: %v", v.Name, err)
		}
	}
	if err != nil {
		return nil, err
	}
	out := c.present(v)
	out.ContentSource = r.VolumeContentSource
	if p.encrypted {
		out.VolumeContext = map[string]string{encryptedKey: "true"}
	}
	return &csi.CreateVolumeResponse{Volume: out}, nil
}

// reaches returns an error if the requested topology does not include this driver's zone.
func (c *controllerService) reaches(r *csi.CreateVolumeRequest) error {
	wanted := r.GetAccessibilityRequirements().GetRequisite()
	if len(wanted) == 0 || slices.ContainsFunc(wanted, c.isIn) {
		return nil
	}
	return block.Errorf(block.NoSpace, "volumes of this Firn cluster can be used in zone %s only, and another one is requested",
		c.zone)
}

// existing returns the volume that an earlier call has created, if it is what req asks for.
func (c *controllerService) existing(ctx context.Context, req *api.CreateVolumeRequest, size *csi.CapacityRange,
	from contentSource) (*api.Volume, error) {
	v, err := c.show(ctx, req.Name)
	switch {
	case err != nil:
		return nil, err
	case v.SizeBytes < size.GetRequiredBytes() || size.GetLimitBytes() > 0 && v.SizeBytes > size.GetLimitBytes(),
		req.Replicas != 0 && req.Replicas != v.Replicas, from == contentSource{} && req.BlockSize != v.BlockSize,
		!from.isOf(v):
		return nil, block.Errorf(block.Exists,
			"there is a volume %s already, with %s, %d replicas, blocks of %d bytes, and %s as the origin", v.Name,
			units.FormatSize(v.SizeBytes), v.Replicas, v.BlockSize, cmp.Or(v.Parent, "nothing"))
	case v.State != "ready":
		return nil, block.Errorf(block.Unavailable, "volume %s is still being created: %s", v.Name, v.Waits)
	}
	return v, nil
}
