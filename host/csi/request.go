package csi

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/attach"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/units"
)

const (
	// unitBytes is the unit to which sizes are rounded up.
	unitBytes = 1 << 20
	// normalBytes is the size of a volume for which none is requested.
	normalBytes = 1 << 30
	// minXFSBytes is the smallest device that mkfs.xfs takes, from version 5.19 on.
	minXFSBytes = 300 << 20
)

// nameFor returns the name of the volume or snapshot that Kubernetes calls name, which may have 128
// characters of any kind. A name that Firn does not allow, or that could collide with another because it
// has upper-case letters, is replaced by a hash.
func nameFor(name string) string {
	if name == strings.ToLower(name) && meta.CheckVolumeName(name) == nil {
		return name
	}
	return hashedName(name)
}

func hashedName(name string) string { return fmt.Sprintf("csi-%x", sha256.Sum256([]byte(name)))[:44] }

// smallest returns the size of the smallest empty volume that can be used in all these ways, or 0.
func smallest(uses []*csi.VolumeCapability, encrypted bool) (bytes int64) {
	if slices.ContainsFunc(uses, func(c *csi.VolumeCapability) bool { return c.GetMount().GetFsType() == "xfs" }) {
		bytes = minXFSBytes
	}
	if encrypted {
		bytes += attach.MinEncryptedBytes
	}
	return bytes
}

// sizeFor returns the volume size for a requested range. The parameter "least" is a lower bound, such as the
// volume's current size, or 0.
func sizeFor(r *csi.CapacityRange, least int64) (int64, error) {
	required, limit := r.GetRequiredBytes(), r.GetLimitBytes()
	size := int64(normalBytes)
	switch {
	case required > 0 && required <= meta.MaxVolumeBytes:
		size = (required + unitBytes - 1) / unitBytes * unitBytes
	case required != 0:
		size = 0
	case limit > 0:
		size = min(size, limit/unitBytes*unitBytes)
	}
	if limit > 0 && least > limit && required <= limit {
		return 0, block.Errorf(block.OutOfRange,
			"the volume needs %s for its data, its file system or its encryption, but the limit is %s: raise the limit",
			units.FormatSize(least), units.FormatSize(limit))
	}
	if size = max(size, least); size <= 0 || required < 0 || limit < 0 || limit > 0 && size > limit {
		return 0, block.Errorf(block.OutOfRange,
			"no volume can have the requested size, %d to %d bytes (0: any): it has whole MiB, at most %s, and never shrinks",
			required, limit, units.FormatSize(meta.MaxVolumeBytes))
	}
	return size, nil
}

// own returns the StorageClass parameters that are meant for this driver, as sorted KEY=VALUE strings. It leaves
// out those that are meant for Kubernetes' sidecar containers.
func own(parameters map[string]string) (out []string) {
	for key, value := range parameters {
		if !strings.HasPrefix(key, "csi.storage.k8s.io/") {
			out = append(out, key+"="+value)
		}
	}
	slices.Sort(out)
	return out
}

// creation returns the request for a new volume. The valid parameters are the flags of `firn volume create`,
// encryptedKey and policyKey.
func creation(name string, bytes int64, parameters map[string]string) (*api.CreateVolumeRequest, error) {
	req := &api.CreateVolumeRequest{Name: name, SizeBytes: bytes, BlockSize: 512}
	for _, p := range own(parameters) {
		var err error
		switch key, value, _ := strings.Cut(p, "="); key {
		case "block-size":
			req.BlockSize, err = parseCount(key, value)
		case encryptedKey:
			_, err = isEncrypted(map[string]string{key: value})
		case policyKey:
			_, err = parsePolicy(value)
		case "iops":
			req.IopsLimit, err = settings.ParseIOPS(value)
		case "bandwidth":
			req.BandwidthLimit, err = settings.ParseBandwidth(value)
		case "quota":
			req.QuotaBytes, err = settings.ParseQuota(value)
		case "replicas":
			if req.Replicas, err = parseCount(key, value); err == nil && req.Replicas == 0 {
				err = block.Errorf(block.Invalid, "parameter replicas is 0: use 1, 3 or 5")
			}
		case "tier":
			req.TierAfterSeconds, err = settings.ParseTier(value)
		default:
			err = block.Errorf(block.Invalid,
				"unknown parameter %.80q: a StorageClass can have backup-policy, bandwidth, block-size, encrypted, iops, quota, replicas, tier",
				key)
		}
		if err != nil {
			return nil, err
		}
	}
	return req, nil
}

// parseCount parses the value of a parameter that is a whole number.
func parseCount(key, value string) (uint32, error) {
	n, err := strconv.ParseUint(value, 0, 32)
	switch {
	case errors.Is(err, strconv.ErrRange):
		return 0, block.Errorf(block.Invalid, "parameter %s is %.80q: that number is out of range", key, value)
	case err != nil:
		return 0, block.Errorf(block.Invalid, "parameter %s is %.80q: a whole number is needed", key, value)
	}
	return uint32(n), nil
}

// checkUses returns an error of kind Invalid if a volume cannot be used in one of these ways.
func checkUses(all []*csi.VolumeCapability) error {
	if len(all) == 0 {
		return block.Errorf(block.Invalid, "the request does not say how the volume will be used")
	}
	for _, c := range all {
		if err := checkUse(c); err != nil {
			return err
		}
	}
	return nil
}

// fileSystems lists the file systems that the driver can create and grow. The first is the default. btrfs
// is left out, because it confuses a clone with its origin if both are mounted.
var fileSystems = []string{"ext4", "ext3", "xfs"}

func checkUse(c *csi.VolumeCapability) error {
	if c.GetBlock() == nil && c.GetMount() == nil {
		return block.Errorf(block.Invalid, "the request does not say whether the volume is mounted or a raw block device")
	}
	if fs := c.GetMount().GetFsType(); fs != "" && !slices.Contains(fileSystems, fs) {
		return block.Errorf(block.Invalid, "unknown file system %.80q: use %s", fs, strings.Join(fileSystems, ", "))
	}
	switch mode := c.GetAccessMode().GetMode(); mode {
	case csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER, csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY,
		csi.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER,
		csi.VolumeCapability_AccessMode_SINGLE_NODE_MULTI_WRITER:
		return nil
	default:
		return block.Errorf(block.Invalid,
			"access mode %v: a volume is used on one node at a time, so request ReadWriteOnce or ReadWriteOncePod; ReadWriteMany needs a class with the parameter %q",
			mode, sharedKey)
	}
}
