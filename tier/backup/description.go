package backup

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

const (
	// clustersDir has a folder for each cluster, with its descriptions.
	clustersDir = "clusters/"
	// MaxDescriptionBytes lets a description fit into one request of the admin API.
	MaxDescriptionBytes = 768 << 10
)

// Description names one version of what a cluster has besides its volumes' data. Its content is opaque here.
type Description struct {
	// Taken is by the writer's clock.
	Taken time.Time

	name, sum string
	sequence  uint64
}

func descriptionsOf(cluster block.ClusterID) string { return clustersDir + cluster.String() + "/" }

// Descriptions returns those of a cluster in the order in which they were written, whatever their dates say.
func (s *Store) Descriptions(ctx context.Context, cluster block.ClusterID) (out []Description, err error) {
	found, err := s.listTwice(ctx, descriptionsOf(cluster))
	for _, name := range slices.Sorted(maps.Keys(found)) {
		number, rest, _ := strings.Cut(name, "-")
		stamp, hash, _ := strings.Cut(rest, "-")
		sequence, badNumber := strconv.ParseUint(number, 10, 32)
		if taken, badStamp := time.Parse(stampFormat, stamp); badNumber == nil && badStamp == nil &&
			len(hash) == len(sum(nil)) {
			out = append(out, Description{taken, descriptionsOf(cluster) + name, hash, sequence})
		}
	}
	return out, err
}

// ReadDescription returns the checked content of a description.
func (s *Store) ReadDescription(ctx context.Context, d Description) (content []byte, err error) {
	err = s.get(ctx, d.name, saltBytes+MaxDescriptionBytes, func(p []byte) error {
		if len(p) < saltBytes || sum(p) != d.sum {
			return block.Errorf(block.Corrupt, "the description of the cluster is damaged")
		}
		content = p[saltBytes:]
		return nil
	})
	return content, err
}

// saltBytes of chance begin a description, so that the hash in its name confirms no guess of a secret.
const saltBytes = len(ID{})

// Describe stores what describe returns, unless the cluster's last description is the same. It asks for secrets only
// if the store is encrypted.
func (s *Store) Describe(ctx context.Context, cluster block.ClusterID,
	describe func(secrets bool) ([]byte, error)) error {
	all, err := s.Descriptions(ctx, cluster) // first, so that a slow writer does not outrank a later one
	if err != nil {
		return err
	}
	content, err := describe(s.outside != nil)
	if err != nil {
		return err
	}
	var last Description
	if len(all) > 0 {
		last = all[len(all)-1]
		if was, err := s.ReadDescription(ctx, last); err == nil && bytes.Equal(was, content) {
			return nil
		}
	}
	salt := block.NewUUID()
	p := append(salt[:], content...)
	d := Description{sum: sum(p)}
	d.name = fmt.Sprintf("%s%010d-%s-%s", descriptionsOf(cluster), last.sequence+1, s.now().UTC().Format(stampFormat),
		d.sum)
	if err := s.put(ctx, d.name, p); err != nil {
		return err
	}
	_, err = s.ReadDescription(ctx, d)
	return err
}
