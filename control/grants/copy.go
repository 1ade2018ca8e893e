package grants

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"sync"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// diskCopy is the file in which a process keeps the access rules. It is named after the cluster, since a folder may
// come to serve another one. A cluster that never had a rule has no file.
type diskCopy struct {
	log  *slog.Logger
	name string
	dirs func() []string

	mu      sync.Mutex
	saved   meta.Access
	failing bool
}

// open returns the merge of the files in all folders, and whether one of them is damaged.
func (c *diskCopy) open(log *slog.Logger, cluster block.ClusterID, dirs func() []string) (_ meta.Access, damaged bool) {
	c.log, c.name, c.dirs = log, fmt.Sprintf("access-%s.json", cluster), dirs
	for _, dir := range dirs() {
		disk, path := vfs.NewOS(), filepath.Join(dir, c.name)
		text, err := vfs.ReadFile(disk, path, meta.MaxAccessCopyBytes)
		var found meta.Access
		if err == nil {
			found, err = meta.DecodeAccessCopy(text)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			log.Warn("cannot read the copy of the access rules", "folder", dir, "err", err)
			_, missing := disk.Stat(path) // a failed disk does not show that there were rules
			damaged = damaged || missing == nil
		}
		c.saved = c.saved.Merge(found)
	}
	return c.saved, damaged
}

// save writes the latest rules if they have changed, and reports whether they are on disk.
func (c *diskCopy) save(latest func() *meta.Access) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	rules := *latest()
	if rules.Equal(c.saved) {
		return true
	}
	var err error
	for _, dir := range c.dirs() {
		err = vfs.WriteFileAtomic(vfs.NewOS(), filepath.Join(dir, c.name), meta.EncodeAccessCopy(rules))
		if err == nil {
			c.saved, c.failing = rules, false
			return true
		}
	}
	if err != nil && !c.failing {
		c.log.Warn("cannot write the copy of the access rules; it is tried until it works", "err", err)
		c.failing = true
	}
	return false
}
