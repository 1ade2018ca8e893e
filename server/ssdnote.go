package server

import (
	"encoding/json"
	"path/filepath"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// ssdNote records where the cache of --ssd was when it last worked. The note is stored in the gateway's data
// folder, because the cache's own file system may not be mounted.
type ssdNote struct {
	Dir string `json:"folder"`
	// Mount is where the file system of the folder was mounted.
	Mount string `json:"mount"`
}

func ssdNotePath(data string) string { return filepath.Join(data, "ssd.json") }

// ssdNoteOf reads the note in a data folder. It is empty if there is none.
func ssdNoteOf(disk vfs.FS, data string) (n ssdNote) {
	text, err := vfs.ReadFile(disk, ssdNotePath(data), maxUpBytes)
	if err != nil || json.Unmarshal(text, &n) != nil {
		return ssdNote{}
	}
	return n
}

// rememberSSD records in the data folder that the cache is in dir, unless the same note exists already.
func rememberSSD(disk vfs.FS, data, dir string) error {
	n := ssdNote{Dir: absolute(dir)}
	real, err := filepath.EvalSymlinks(n.Dir)
	if err != nil {
		return err
	}
	if n.Mount, err = mountPoint(disk, real); err != nil || n == ssdNoteOf(disk, data) {
		return err
	}
	text, err := json.Marshal(n)
	if err != nil {
		return err
	}
	return vfs.WriteFileAtomic(disk, ssdNotePath(data), append(text, '\n'))
}

// mustBeMounted returns an error if nothing is mounted any more where the cache's file system was. A new
// cache would then fill the parent file system, which holds the mount point.
func (n ssdNote) mustBeMounted(disk vfs.FS) error {
	if n.Mount == "" || n.Mount == "/" {
		return nil
	}
	mounted, err := vfs.IsMount(disk, n.Mount)
	if mounted || err != nil && block.KindOf(err) != block.NotFound {
		return err
	}
	return block.Errorf(block.NotFound,
		"nothing is mounted at %s, where the SSD of this cache was: mount it, or give --ssd another folder", n.Mount)
}

// mountPoint returns where the file system that holds dir is mounted.
func mountPoint(disk vfs.FS, dir string) (string, error) {
	for ; dir != "/"; dir = filepath.Dir(dir) {
		if mounted, err := vfs.IsMount(disk, dir); err != nil || mounted {
			return dir, err
		}
	}
	return dir, nil
}

// absolute returns the absolute path of a folder. It does not access the folder, whose device may hang.
func absolute(dir string) string {
	if path, err := filepath.Abs(dir); err == nil {
		return path
	}
	return dir
}
