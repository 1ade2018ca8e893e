package etcd

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"maps"
	"os"
	"slices"

	"go.etcd.io/etcd/server/v3/storage/mvcc"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

const (
	copyFormat = 1
	// maxCopyBytes bounds the JSON of a Copy.
	maxCopyBytes = 2 * etcdQuotaBytes
)

// Copy is the content of etcd at one revision, without the keys that end with a lease.
type Copy struct {
	Format   int               `json:"format"`
	Revision int64             `json:"revision"`
	Keys     map[string][]byte `json:"keys"`
}

// Copy returns what the member has applied. It needs no majority.
func (e *Server) Copy(ctx context.Context) (Copy, error) {
	if e.Status().ID == 0 {
		return Copy{}, e.stoppedError()
	}
	r, err := e.etcd.Server.KV().Range(ctx, []byte{0}, []byte{}, mvcc.RangeOptions{})
	if err != nil {
		return Copy{}, block.Wrap(block.Unavailable, err, "read the embedded etcd")
	}
	c := Copy{Format: copyFormat, Revision: r.Rev, Keys: map[string][]byte{}}
	for i := range r.KVs {
		if r.KVs[i].Lease == 0 {
			c.Keys[string(r.KVs[i].Key)] = r.KVs[i].Value
		}
	}
	return c, nil
}

func (c Copy) inspect() meta.Findings {
	var all []meta.KV
	for _, key := range slices.Sorted(maps.Keys(c.Keys)) {
		all = append(all, meta.KV{Key: key, Value: c.Keys[key], Modified: 1}.Verified())
	}
	return meta.Inspect(all)
}

// DropDamaged removes the damaged records, and returns their keys. A volume goes with its snapshots, so that its
// groups report both (S8).
func (c Copy) DropDamaged() []string {
	keys := c.inspect().Damaged
	for _, key := range keys {
		delete(c.Keys, key)
		if id, err := meta.ParseSnapshotsKey(key); err == nil {
			delete(c.Keys, meta.VolumeKey(id))
		}
	}
	return keys
}

// Save durably replaces the file at path. The file is JSON in gzip, which has a checksum.
func (c Copy) Save(path string) error {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	if err := json.NewEncoder(w).Encode(c); err != nil {
		return err
	}
	if err := w.Close(); err != nil {
		return err
	}
	return vfs.WriteFileAtomic(vfs.NewOS(), path, packed.Bytes())
}

// LoadCopy reads what Save has written.
func LoadCopy(path string) (c Copy, _ error) {
	f, err := os.Open(path)
	if err != nil {
		return c, block.Wrap(block.NotFound, err, "the copy of etcd")
	}
	defer f.Close()
	var text []byte
	r, err := gzip.NewReader(f)
	if err == nil {
		text, err = io.ReadAll(io.LimitReader(r, maxCopyBytes))
	}
	if err == nil {
		err = json.Unmarshal(text, &c)
	}
	switch {
	case err != nil || c.Keys == nil:
		return Copy{}, block.Errorf(block.Corrupt, "%s is damaged: %v", path, err)
	case c.Format > copyFormat:
		return Copy{}, block.Errorf(block.Unsupported, "%s was written by a newer firn (format %d)", path, c.Format)
	}
	return c, nil
}

// Fill writes the copy's keys into a store.
func (c Copy) Fill(ctx context.Context, s meta.Store) error {
	var batch meta.Txn
	size := 0
	for key, value := range c.Keys {
		if len(batch.Then) == meta.MaxTxnOps || size+len(value) > meta.MaxValueBytes {
			if _, err := s.Txn(ctx, batch); err != nil {
				return err
			}
			batch, size = meta.Txn{}, 0
		}
		batch.Then, size = append(batch.Then, meta.Put(key, value, 0)), size+len(value)
	}
	_, err := s.Txn(ctx, batch)
	return err
}

// Seed creates an etcd of one member in a new folder, with the copy's keys. It has an id of its own, so no member of
// the former one can take part.
func (c Copy) Seed(ctx context.Context, dir string, log *slog.Logger) (err error) {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(dir))
		}
	}()
	e, err := Open(ctx, Config{Dir: dir, Log: log, Failed: func(error) {}, token: rand.Text()})
	if err != nil {
		return err
	}
	defer e.Close()
	return c.Fill(ctx, e.store)
}
