// Package rebuild describes what a cluster has besides the data of its volumes, and brings that back in another one.
// It only adds, and gives nobody a volume that was closed to them in either cluster.
package rebuild

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

const (
	format = 1
	// maxTextBytes bounds a description after decompression.
	maxTextBytes = 16 << 20
)

// Description is stored as JSON in gzip. It has no times, and its lists are sorted, so it changes only with the
// cluster's settings.
type Description struct {
	Format  int             `json:"format"`
	Cluster block.ClusterID `json:"cluster"`
	// Secrets says that accounts have their secrets, and tokens their hashes.
	Secrets bool     `json:"secrets,omitempty"`
	Volumes []Volume `json:"volumes,omitempty"`

	Targets   []meta.ISCSITarget  `json:"targets,omitempty"`
	Accounts  []meta.ISCSIAccount `json:"accounts,omitempty"`
	Discovery meta.ISCSIAuth      `json:"discovery,omitzero"`
	// NBDRules says that a gateway ran with --nbd-allow.
	NBDRules bool `json:"nbd_rules,omitempty"`

	Mode    authz.Mode `json:"mode,omitempty"`
	Grants  []Grant    `json:"grants,omitempty"`
	Tokens  []Token    `json:"tokens,omitempty"`
	Revoked []string   `json:"revoked,omitempty"`

	Quotas []meta.Quota `json:"quotas,omitempty"`
	// Stores has the URL of each named store.
	Stores  map[string]string `json:"stores,omitempty"`
	Default Policy            `json:"default,omitzero"`
}

// Volume is what the manifests of a volume's backups do not say, or may be too old for.
type Volume struct {
	ID       block.VolumeID `json:"id"`
	Name     string         `json:"name"`
	Template bool           `json:"template,omitempty"`
	Closed   bool           `json:"closed,omitempty"`
	// Follows names the store of a standby.
	Follows string `json:"follows,omitempty"`
	Policy  Policy `json:"policy,omitzero"`
}

// Policy is the part of a meta.BackupPolicy that users set.
type Policy struct {
	Store string `json:"store"`
	Every int64  `json:"every"`
	Keep  string `json:"keep,omitempty"`
	Group string `json:"group,omitempty"`
}

// Grant is an authz.Grant that has not been checked.
type Grant struct {
	Who     string `json:"who"`
	Role    string `json:"role"`
	Pattern string `json:"pattern"`
}

// Token is an authz.Token. Expires is in seconds since 1970.
type Token struct {
	Name    string `json:"name"`
	Hash    string `json:"hash,omitempty"`
	Expires int64  `json:"expires"`
}

// Pack returns the stored form.
func (d *Description) Pack() ([]byte, error) {
	text, err := json.Marshal(d)
	if err != nil {
		return nil, err
	}
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	_, err = w.Write(text)
	if err := errors.Join(err, w.Close()); err != nil {
		return nil, err
	}
	if len(text) > maxTextBytes || packed.Len() > backup.MaxDescriptionBytes {
		return nil, block.Errorf(block.NoSpace,
			"the cluster has too many volumes and grants to be described in %d KiB: keep copies of etcd instead",
			backup.MaxDescriptionBytes>>10)
	}
	return packed.Bytes(), nil
}

// Unpack is the inverse of Pack. No bytes describe an empty cluster. Its errors quote nothing of the content.
func Unpack(packed []byte) (*Description, error) {
	d := &Description{}
	if len(packed) == 0 {
		return d, nil
	}
	var text []byte
	r, err := gzip.NewReader(bytes.NewReader(packed))
	if err == nil {
		text, err = io.ReadAll(io.LimitReader(r, maxTextBytes+1))
	}
	if err == nil && len(text) <= maxTextBytes {
		err = json.Unmarshal(text, d)
	}
	switch {
	case d.Format > format:
		return nil, block.Errorf(block.Unsupported, "a newer build has described the cluster: upgrade this one first")
	case err != nil || d.Format != format:
		return nil, block.Errorf(block.Corrupt, "the description of the cluster is damaged")
	}
	return d, nil
}
