package etcd

import (
	"bytes"
	"errors"
	"log/slog"
	"os"
	"runtime/debug"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/encoding/protowire"

	"firn.io/firn/cluster/meta"
)

// The fields of etcd's message KeyValue.
const (
	keyField   = 1
	valueField = 5
)

// keyAndValue returns the parts of an encoded KeyValue, which share its bytes.
func keyAndValue(message []byte) (key, value []byte) {
	for {
		field, kind, size := protowire.ConsumeField(message)
		if size < 0 {
			return key, value
		}
		_, _, tag := protowire.ConsumeTag(message)
		switch content, _ := protowire.ConsumeBytes(message[tag:size]); {
		case kind == protowire.BytesType && field == keyField:
			key = content
		case kind == protowire.BytesType && field == valueField:
			value = content
		}
		message = message[size:]
	}
}

// correctDatabase undoes changed bytes in all revisions of a database (D1). It must come
// before etcd's start: etcd would file a revision under its changed key, and serve an older one under the right key.
func correctDatabase(name string, log *slog.Logger) (err error) {
	if info, err := os.Stat(name); err != nil || info.Size() == 0 {
		return nil
	}
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer recoverDamage(name, &err)
	corrected := map[string][]byte{} // by revision
	db, err := bbolt.Open(name, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		return err
	}
	defer db.Close()
	err = db.View(func(tx *bbolt.Tx) error {
		revisions := tx.Bucket(schema.Key.Name())
		if revisions == nil {
			return nil
		}
		return revisions.ForEach(func(revision, message []byte) error {
			message = bytes.Clone(message)
			if key, value := keyAndValue(message); meta.Correct(key, value) {
				corrected[string(revision)] = message
				log.Warn("a byte has changed in etcd's database, and is corrected: test this machine's disk and memory",
					"key", string(key))
			}
			return nil
		})
	})
	if err = errors.Join(err, db.Close()); err != nil || len(corrected) == 0 {
		return err
	}
	if db, err = bbolt.Open(name, 0o600, &bbolt.Options{NoFreelistSync: true}); err != nil { // as etcd opens it
		return err
	}
	defer db.Close()
	return db.Update(func(tx *bbolt.Tx) (err error) {
		for revision, message := range corrected {
			err = errors.Join(err, tx.Bucket(schema.Key.Name()).Put([]byte(revision), message))
		}
		return err
	})
}
