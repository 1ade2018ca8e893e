package cache

import (
	"io"
	"path"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// The mark file identifies the folder as an SSD cache. In a marked folder, Firn may overwrite or delete any
// file that is named like a cache file. The mark is made durable before any other file is created.
const (
	markName = "firn-ssd"
	markText = "firn SSD cache, version 1\n"
)

// claim locks the folder of an SSD cache. It initialises a new or empty folder as a cache. Kinds of errors:
// Denied if the folder holds something else, which is left untouched; Busy if another process uses it.
func claim(fs vfs.FS, dir string) (io.Closer, error) {
	if err := fs.MkdirAll(dir); err != nil {
		return nil, err
	}
	marked, err := isMarked(fs, dir)
	if err != nil {
		return nil, err
	}
	if !marked {
		if err := mustBeEmpty(fs, dir); err != nil {
			return nil, err
		}
		if err := vfs.WriteFileAtomic(fs, path.Join(dir, markName), []byte(markText)); err != nil {
			return nil, err
		}
	}
	conceal(fs, dir)
	return vfs.Lock(fs, dir)
}

// conceal keeps other users from the files of a cache that an older build has made. Errors are left to
// opening these files, since a file system without permissions can hold a cache, too.
func conceal(fs vfs.FS, dir string) {
	names, _ := fs.List(dir)
	for _, name := range names {
		if isSlots(name) || isLeftOver(name) || name == indexName {
			_ = vfs.Conceal(fs, path.Join(dir, name))
		}
	}
}

func isMarked(fs vfs.FS, dir string) (bool, error) {
	text, err := vfs.ReadFile(fs, path.Join(dir, markName), maxFrame)
	switch {
	case err != nil && block.KindOf(err) == block.NotFound:
		return false, nil
	case err != nil:
		return false, err
	case string(text) != markText:
		return false, block.Errorf(block.Denied,
			"%s is not an SSD cache that this build knows (its file %s says something else): if it is a cache, delete the folder",
			dir, markName)
	}
	return true, nil
}

func mustBeEmpty(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if name != "lost+found" && name != markName+vfs.TempSuffix {
			return block.Errorf(block.Denied,
				"%s is not empty and not an SSD cache of Firn (it holds %q, and no %s): only an empty or a new folder can become one",
				dir, name, markName)
		}
	}
	return nil
}

// isSlots reports whether a file with this name holds slots.
func isSlots(name string) bool {
	ok, _ := path.Match("[0-9][0-9][0-9][0-9][0-9]"+slotsSuffix, name) // the pattern is well-formed
	return ok
}

func isLeftOver(name string) bool {
	return name == indexName+vfs.TempSuffix || name == markName+vfs.TempSuffix
}

// RemoveSSD removes the SSD cache in a folder, if there is one, and then the folder if it is empty.
// It fails with Busy if a process uses the cache.
func RemoveSSD(fs vfs.FS, dir string) error {
	if marked, err := isMarked(fs, dir); err != nil || !marked {
		return err
	}
	lock, err := vfs.Lock(fs, dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if isSlots(name) || isLeftOver(name) || name == indexName || name == vfs.LockName {
			if err := fs.Remove(path.Join(dir, name)); err != nil {
				return err
			}
		}
	}
	if err := fs.SyncDir(dir); err != nil { // the mark must outlive the other files
		return err
	}
	if err := fs.Remove(path.Join(dir, markName)); err != nil {
		return err
	}
	_ = fs.Remove(dir) // fails if the folder holds something else
	return nil
}
