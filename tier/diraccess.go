package tier

import (
	"path"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// conceal keeps other users from the folders of clusters and of backed-up volumes, which older builds left
// readable for everybody. The store's own folder may hold other things, and stays as it is. Errors are ignored:
// a folder may belong to another user's cluster, or be on a file system without permissions.
func (f *dirBucket) conceal() {
	if f.concealed.Load() {
		return
	}
	names, err := f.fs.List(f.dir)
	if err != nil || f.concealed.Swap(true) {
		return
	}
	for _, name := range names {
		if _, err := block.ParseUUID(strings.TrimPrefix(name, "volume-")); err == nil {
			_ = vfs.Conceal(f.fs, path.Join(f.dir, name))
		}
	}
}
