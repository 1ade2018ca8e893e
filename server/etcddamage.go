package server

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/vfs"
)

// damagedEtcd returns the error for an embedded etcd that fails to start from its files.
func damagedEtcd(dir string, err error) error {
	if errors.Is(err, unix.ENOSPC) {
		return block.Wrap(block.NoSpace, err, "the embedded etcd in %s does not start: make room on its file system",
			dir)
	}
	kind := block.Unavailable
	if errors.Is(err, block.Corrupt) {
		kind = block.Corrupt
	}
	return block.Errorf(kind,
		"the embedded etcd does not start: %v; its log is etcd.log in %s. If its files are damaged, put that folder back from a copy, or move it away (mv %s %s) and start again: "+
			"the volumes then come back from the nodes' disks, but iSCSI targets, access rules and accounts do not",
		err, dir, textfmt.Quote(dir), textfmt.Quote(dir+".damaged"))
}

// checkDatabase reads etcd's whole database, to find damage before etcd does. Etcd reads the database in its
// own goroutines, where damage would end the process with a stack trace.
func checkDatabase(name string) (err error) {
	info, err := os.Stat(name)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return nil // etcd rebuilds the database from its log
	}
	if err != nil {
		return err
	}
	// The file is mapped into memory, so reading a missing or unreadable part causes a fault. Turn
	// that into a panic.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if why := recover(); why != nil {
			err = block.Errorf(block.Corrupt, "%s is damaged: %v", name, why)
		}
	}()
	db, err := bbolt.Open(name, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		return block.Wrap(block.Corrupt, err, "%s is damaged", name)
	}
	defer db.Close()
	return db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > info.Size() {
			return block.Errorf(block.Corrupt, "%s is damaged: it has %d bytes, and should have %d",
				name, info.Size(), tx.Size())
		}
		return tx.ForEach(func(_ []byte, bucket *bbolt.Bucket) error {
			var last []byte
			return bucket.ForEach(func(key, _ []byte) error {
				if last != nil && bytes.Compare(last, key) >= 0 {
					return block.Errorf(block.Corrupt, "%s is damaged: its keys are out of order", name)
				}
				last = key
				return nil
			})
		})
	})
}

// anewName is the name of a marker file in etcd's folder. While the file exists, the catalog is being
// rebuilt: etcd still lacks volumes or groups that are recorded on the disks.
const anewName = "rebuilding"

// formerCluster returns the id of the cluster that the nodes' disks belong to, or a new id. If the disks exist
// but etcd's files do not, the groups rebuild the catalog (decision 13). The result anew is then true, at this
// start and at every later one, until the function rebuilt removes the marker file.
func formerCluster(disk vfs.FS, dir string, nodes int) (id block.ClusterID, anew bool, err error) {
	known := false
	for i := range nodes {
		if sb, err := seglog.Load(disk, filepath.Join(dir, nodeDir(i))); err == nil {
			id, known = sb.Cluster, true
			break
		}
	}
	if !known {
		return block.NewUUID(), false, nil
	}
	etcd := filepath.Join(dir, "etcd")
	mark := filepath.Join(etcd, anewName)
	if _, err := disk.Stat(mark); err == nil {
		return id, true, nil
	}
	if _, err := disk.Stat(filepath.Join(etcd, "member")); err == nil || block.KindOf(err) != block.NotFound {
		return id, false, err
	}
	if err := disk.MkdirAll(etcd); err != nil {
		return id, false, err
	}
	return id, true, vfs.WriteFileAtomic(disk, mark, nil)
}

// rebuilt records that the groups have finished rebuilding the catalog in etcd.
func rebuilt(disk vfs.FS, dir string) error {
	return disk.Remove(filepath.Join(dir, "etcd", anewName))
}
