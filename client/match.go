package client

import (
	"context"
	"path"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// IsPattern reports whether name has a wildcard: *, ? or [...]. No volume's name has one.
func IsPattern(name string) bool { return strings.ContainsAny(name, "*?[") }

// MatchVolumes returns the volumes with these names or UUIDs, and those whose names fit these patterns, each once.
// Case does not matter. It fails with [ErrNotFound] if one of the names or patterns stands for no volume.
func (c *Client) MatchVolumes(ctx context.Context, names ...string) ([]*api.Volume, error) {
	var all, out []*api.Volume
	if slices.ContainsFunc(names, IsPattern) {
		for v, err := range c.AllVolumes(ctx) {
			if err != nil {
				return nil, err
			}
			all = append(all, v)
		}
		slices.SortFunc(all, func(a, b *api.Volume) int { return strings.Compare(a.Name, b.Name) })
	}
	seen := map[string]bool{}
	for _, name := range names {
		found, err := c.match(ctx, name, all)
		if err != nil {
			return nil, err
		}
		for _, v := range found {
			if !seen[v.Id] {
				seen[v.Id], out = true, append(out, v)
			}
		}
	}
	return out, nil
}

func (c *Client) match(ctx context.Context, name string, all []*api.Volume) (found []*api.Volume, err error) {
	if !IsPattern(name) {
		v, err := c.Volume(ctx, name)
		return []*api.Volume{v}, err
	}
	if _, err := path.Match(name, ""); err != nil {
		return nil, block.Errorf(block.Invalid, "%.80q is not a pattern: write it as 'test-*' or 'vm[1-3]'", name)
	}
	for _, v := range all {
		if fits, _ := path.Match(strings.ToLower(name), strings.ToLower(v.Name)); fits {
			found = append(found, v)
		}
	}
	if len(found) == 0 {
		return nil, block.Errorf(block.NotFound, "no volume fits %.80q; `firn volume ls` lists them", name)
	}
	return found, nil
}
