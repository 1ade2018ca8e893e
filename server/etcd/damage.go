package etcd

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"runtime/debug"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// startError returns the error for an embedded etcd that fails to start from its files.
func (c Config) startError(err error) error {
	dir := c.Dir
	if errors.Is(err, unix.ENOSPC) {
		return block.Wrap(block.NoSpace, err, "the embedded etcd in %s does not start: make room on its file system",
			dir)
	}
	kind := block.Unavailable
	if errors.Is(err, block.Corrupt) {
		kind = block.Corrupt
	}
	if c.Peers != nil {
		return block.Errorf(kind, "the embedded etcd does not start: %v; its log is etcd.log in %s", err, dir)
	}
	return block.Errorf(kind,
		"the embedded etcd does not start: %v; its log is etcd.log in %s. If its files are damaged, put that folder back from a copy, or move it away (mv %s %s) and start again: "+
			"the volumes then come back from the nodes' disks, but iSCSI targets, access rules and accounts do not",
		err, dir, textfmt.Quote(dir), textfmt.Quote(dir+".damaged"))
}

// recoverDamage is deferred. It turns a panic over a damaged database into an error.
func recoverDamage(name string, err *error) {
	if why := recover(); why != nil {
		*err = block.Errorf(block.Corrupt, "%s is damaged: %v", name, why)
	}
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
	defer recoverDamage(name, &err)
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
