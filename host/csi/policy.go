package csi

import (
	"cmp"
	"context"
	"errors"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
)

// policyKey is the StorageClass parameter that gives its volumes a policy for backups.
const policyKey = "backup-policy"

// parsePolicy parses "STORE every=TIME keep=RULES". What is left out does not come from the cluster's default, whose
// keep= would delete backups that the class has not asked to delete.
func parsePolicy(text string) (*api.SetBackupPolicyRequest, error) {
	words := strings.Fields("every=1d backup=" + strings.TrimPrefix(strings.TrimSpace(text), "backup="))
	r, others, err := settings.CutPolicy(words)
	switch {
	case err != nil:
		return nil, block.Wrap(block.Invalid, err, "parameter %s", policyKey)
	case len(others) > 0 || r.Group != nil || strings.Contains(r.GetStoreName(), "="):
		return nil, block.Errorf(block.Invalid,
			`parameter %s takes a store, every= and keep=: write it as "offsite every=1h keep=24h,7d"`, policyKey)
	case r.GetStoreName() == "":
		return &api.SetBackupPolicyRequest{StoreName: r.StoreName}, nil
	}
	r.Keep = cmp.Or(r.Keep, new(string))
	return r, nil
}

// setPolicy gives volumes a policy. Without volumes, it only checks that it could.
func (c *controllerService) setPolicy(ctx context.Context, r *api.SetBackupPolicyRequest, volumes ...string) error {
	r.VolumeIds, r.ForNewVolumes, r.DryRun = volumes, len(volumes) == 0, len(volumes) == 0
	err := c.remote.Call(func(rpc *client.Client) error {
		_, err := rpc.Policies.SetBackupPolicy(ctx, r)
		return err
	})
	switch {
	case errors.Is(err, block.Denied) && r.GetStoreName() != "":
		return block.Errorf(block.Denied,
			"parameter %s: let the controller use the store, with `firn access grant NAME backup %s.store` (%v)",
			policyKey, r.GetStoreName(), err)
	case errors.Is(err, block.NotFound): // in CSI, that would mean the claim's source
		return block.Errorf(block.Invalid, "parameter %s: %v", policyKey, err)
	case err != nil:
		return block.Wrap(block.KindOf(err), err, "parameter %s", policyKey)
	}
	return nil
}
