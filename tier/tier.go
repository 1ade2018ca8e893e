// Package tier keeps the cold chunks of a cluster in an object store: a folder, or a bucket of a
// server that speaks S3. It defines the format of the objects and accesses the stores. Its caller
// decides which chunks are cold and which objects are still needed.
package tier

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"

	"firn.io/firn/internal/block"
)

// identityName is the object that holds the store's id. It lies beside the cluster's cold objects.
const identityName = "store-id"

// identityText returns the content of that object: the id and its CRC32C.
func identityText(id block.StoreID) string { return fmt.Sprintf("%s %08x\n", id, block.CRC(id[:])) }

// identityBytes is the length of an identityText.
const identityBytes = 36 + 1 + 8 + 1

// Store holds the cold objects of one cluster, in one folder of a Bucket. The folder is named after the
// cluster's id. Its methods are safe for concurrent use, and return soon after ctx has ended. Kinds of
// errors: NotFound, Corrupt, Denied, Unavailable for temporary failures, and Invalid for a name or a
// chunk that can never be stored.
type Store struct {
	bucket    Bucket
	cluster   block.ClusterID
	newID     func() [16]byte
	migrating *migratingBucket // the same as bucket, or nil: see NewMigrating
	keyed     *KeyedBucket     // or nil: see UseKeys
	// known is the id that Identify last read, or nil. The store's id may later change or vanish, for example if
	// its disk is not mounted. Writes and deletions then fail, and a missing object is reported as Unavailable
	// instead of NotFound.
	known atomic.Pointer[block.StoreID]
}

// New returns the part of b that belongs to a cluster. newID returns random UUIDs.
func New(b Bucket, cluster block.ClusterID, newID func() [16]byte) *Store {
	return &Store{bucket: b, cluster: cluster, newID: newID}
}

// String returns the URL of the bucket, without secrets.
func (s *Store) String() string { return s.bucket.String() }

// Heard returns a counter that increases as data arrive from the store. It distinguishes a slow store
// from a dead one.
func (s *Store) Heard() uint64 { return s.bucket.Heard() }

func (s *Store) dir() string { return s.cluster.String() + "/" }

// path returns the name that an object of the cluster has in the bucket.
func (s *Store) path(name string) (string, error) {
	if name == identityName {
		return "", block.Errorf(block.Invalid, "%q is no name of a cold object: the id of the store has it", name)
	}
	if err := checkName(name); err != nil {
		return "", err
	}
	return s.dir() + name, nil
}

// Identify returns the id of the store. If the store has none and create is set, Identify gives it
// one. If several nodes do this at the same time, they may see different ids until the last one has
// written its own. So call it again until all nodes agree, and from time to time after that.
//
// A caller with objects in the store must remember the id, and must not set create: after a
// restart, the empty mount point of a missing disk looks like a new store.
//
// Kinds of errors: Unavailable if the store should have an id but has none; Denied if the bucket holds
// objects only of other clusters, because the URL is then probably meant for them.
func (s *Store) Identify(ctx context.Context, create bool) (block.StoreID, error) {
	if err := s.checkKeys(ctx); err != nil {
		return block.StoreID{}, err
	}
	id, err := s.identity(ctx)
	if err != nil && block.KindOf(err) == block.NotFound {
		if s.known.Load() != nil || !create {
			return id, s.emptied()
		}
		if id, err = s.found(ctx); err != nil {
			return id, err
		}
	}
	if err != nil {
		return id, err
	}
	s.known.Store(&id)
	return id, nil
}

// found initializes a new store by giving it an id. It first checks again for an id, which another node may have
// written meanwhile, and returns that id if there is one. It fails if the store has objects but no id.
func (s *Store) found(ctx context.Context) (id block.StoreID, err error) {
	if err := s.alone(ctx); err != nil {
		return id, err
	}
	names, err := s.names(ctx)
	if err != nil {
		return id, err
	}
	id, err = s.identity(ctx)
	if err == nil || block.KindOf(err) != block.NotFound {
		return id, err
	}
	if len(names) > 0 {
		return id, block.Errorf(block.Unavailable,
			"%s has objects of this cluster, but not their store's id: restore the object %s from a backup of the store",
			s, s.dir()+identityName)
	}
	drawn := block.StoreID(s.newID())
	if err := s.bucket.Put(ctx, s.dir()+identityName, []byte(identityText(drawn))); err != nil {
		return id, err
	}
	return s.identity(ctx)
}

// identity reads the id of the store. The error is of kind NotFound if the store has no id.
func (s *Store) identity(ctx context.Context) (id block.StoreID, err error) {
	p, err := s.bucket.Get(ctx, s.dir()+identityName, 0, identityBytes+1)
	if err != nil {
		return id, err
	}
	if len(p) != identityBytes || id.UnmarshalText(p[:36]) != nil || string(p) != identityText(id) {
		return id, block.Errorf(block.Corrupt,
			"%s: %s is not the id of a store; if nothing else of this cluster is there, remove it",
			s, s.dir()+identityName)
	}
	return id, nil
}

func (s *Store) emptied() error {
	return block.Errorf(block.Unavailable,
		"%s: the objects of this cluster are gone, their store's id too; see that the right folder is mounted, or the right bucket named", s)
}

// same rereads the store's id, and returns an error unless it matches the id that Identify last read. Before the
// first successful Identify, it returns nil.
func (s *Store) same(ctx context.Context) error {
	known := s.known.Load()
	if known == nil {
		return nil
	}
	id, err := s.identity(ctx)
	switch {
	case err == nil && id == *known:
		return nil
	case err == nil:
		return block.Errorf(block.Unavailable,
			"%s: this is another store (%s) than before (%s); see that the right folder is mounted, or the right bucket named",
			s, id, *known)
	case block.KindOf(err) == block.NotFound:
		return s.emptied()
	}
	return err
}

// alone returns an error if the bucket holds objects of other clusters.
func (s *Store) alone(ctx context.Context) error {
	other := ""
	err := s.bucket.List(ctx, "", func(item Item) bool {
		id, isFolder := strings.CutSuffix(item.Name, "/")
		if _, err := block.ParseUUID(id); isFolder && err == nil && item.Name != s.dir() {
			other = id
		}
		return other == ""
	})
	if err == nil && other != "" {
		err = block.Errorf(block.Denied,
			"%s holds objects of another cluster (%s), and none of this one (%s): name a folder or prefix of its own for each cluster",
			s, other, s.cluster)
	}
	return err
}

// Put stores the blocks of a chunk under a name that was never used. It returns once the store has
// confirmed that it holds them. The results are a frame for each cell that has blocks, in order,
// and the object's size in bytes. After an error the object may or may not exist.
func (s *Store) Put(ctx context.Context, name string, c *block.ColdChunk) ([]block.ColdFrame, int64, error) {
	path, err := s.path(name)
	if err != nil {
		return nil, 0, err
	}
	p, frames, err := Encode(c)
	if err != nil {
		return nil, 0, err
	}
	if err = s.bucket.Put(ctx, path, p); err == nil {
		err = s.same(ctx)
	}
	if err != nil {
		return nil, 0, err
	}
	return frames, int64(len(p)), nil
}

// tries is how many times a damaged frame is read, since the damage may have happened in transit.
const tries = 2

// Read returns the blocks of each frame. The frames must be adjacent in the object. Read returns
// exactly what Put stored, or fails. An error of kind Corrupt means that the store is the right one and returns
// the same wrong bytes each time, so the data are lost.
func (s *Store) Read(ctx context.Context, name string, frames []block.ColdFrame) ([][]byte, error) {
	path, err := s.path(name)
	if err != nil {
		return nil, err
	}
	if err := checkFrames(frames); err != nil {
		return nil, err
	}
	var before uint32
	for try := 1; ; try++ {
		blocks, crc, err := s.read(ctx, path, frames)
		if err == nil {
			return blocks, nil
		}
		switch kind := block.KindOf(err); {
		case kind == block.Corrupt && try < tries:
			before = crc
			continue
		case kind == block.Corrupt && crc != before:
			return nil, block.Wrap(block.Unavailable, err,
				"%s gives other bytes each time that %s is read; something between it and Firn may damage them",
				s, path)
		case kind == block.Corrupt, kind == block.NotFound:
			if other := s.same(ctx); other != nil {
				return nil, block.Wrap(block.Unavailable, other, "%s cannot be trusted now", s)
			}
		}
		return nil, err
	}
}

func checkFrames(frames []block.ColdFrame) error {
	if len(frames) == 0 || len(frames) > cellsPerChunk {
		return block.Errorf(block.Invalid, "%d frames asked of a cold object, it has 1 to %d",
			len(frames), cellsPerChunk)
	}
	at := frames[0].Offset
	for _, f := range frames {
		if f.Offset != at || f.Stored <= frameHeadBytes || f.Stored > maxFrameBytes || f.Offset > maxObjectBytes {
			return block.Errorf(block.Invalid,
				"a frame of %d bytes at %d of a cold object does not follow another that ends at %d",
				f.Stored, f.Offset, at)
		}
		at += f.Stored
	}
	return nil
}

// read is one attempt of Read. It also returns the CRC of the bytes received.
func (s *Store) read(ctx context.Context, path string,
	frames []block.ColdFrame) (blocks [][]byte, crc uint32, err error) {
	first, last := frames[0], frames[len(frames)-1]
	n := last.Offset + last.Stored - first.Offset
	p, err := s.bucket.Get(ctx, path, int64(first.Offset), int64(n))
	if err != nil {
		return nil, 0, err
	}
	crc = block.CRC(p)
	if len(p) != int(n) {
		return nil, crc, block.Errorf(block.Corrupt, "%s: %s has %d bytes from %d on where %d were stored",
			s, path, len(p), first.Offset, n)
	}
	blocks = make([][]byte, len(frames))
	for i, f := range frames {
		if blocks[i], err = decodeFrame(f, p[:f.Stored]); err != nil {
			kind := block.KindOf(err)
			if kind == block.Unsupported {
				kind = block.Unavailable // temporary: it lasts until this node also runs the newer build
			}
			return nil, crc, block.Wrap(kind, err, "%s: %s at %d", s, path, f.Offset)
		}
		p = p[f.Stored:]
	}
	return blocks, crc, nil
}

// Delete removes an object. It is not an error if the object does not exist.
func (s *Store) Delete(ctx context.Context, name string) error {
	path, err := s.path(name)
	if err == nil {
		err = s.bucket.Delete(ctx, path)
	}
	if err == nil {
		err = s.same(ctx)
	}
	return err
}

// List returns the names of up to max objects in a folder that sort after the name `after`, in byte
// order. The folder is "" or a path that ends with a slash. Fewer than max names mean that the listing is
// complete. Some names may not belong to cold objects, or may belong to unfinished uploads.
func (s *Store) List(ctx context.Context, folder, after string, max int) ([]string, error) {
	if after != "" {
		after = s.dir() + after
	}
	names, err := s.bucket.Next(ctx, s.dir()+folder, after, max)
	if err == nil {
		err = s.same(ctx)
	}
	if err != nil {
		return nil, err
	}
	for i, name := range names {
		names[i] = strings.TrimPrefix(name, s.dir())
	}
	return names, nil
}

// Dirs returns the names at the top level of the cluster's part of the store, without those that
// this package uses itself. Names of folders end with a slash. A name without a slash was not created by Firn.
func (s *Store) Dirs(ctx context.Context) ([]string, error) {
	names, err := s.names(ctx)
	if err == nil {
		err = s.same(ctx)
	}
	return names, err
}

func (s *Store) names(ctx context.Context) (names []string, err error) {
	err = s.bucket.List(ctx, s.dir(), func(item Item) bool {
		name := strings.TrimPrefix(item.Name, s.dir())
		if name != identityName && !strings.HasPrefix(name, checkPrefix) {
			names = append(names, name)
		}
		return len(names) < maxDirs
	})
	return names, err
}

// maxDirs bounds the number of names that Folders returns.
const maxDirs = 1 << 16

// Owner reads a whole object and returns the volume whose blocks it holds. The error is of kind Corrupt
// if the object is not a cold object of this cluster.
func (s *Store) Owner(ctx context.Context, name string) (id block.VolumeID, err error) {
	path, err := s.path(name)
	if err != nil {
		return id, err
	}
	b := s.bucket
	if s.migrating != nil {
		b = s.migrating.Bucket // the name comes from a listing of the new store, so the old one is not needed
	}
	p, err := b.Get(ctx, path, 0, maxObjectBytes+1)
	if err != nil {
		return id, err
	}
	o, err := Decode(p)
	if err != nil {
		return id, block.Wrap(block.KindOf(err), err, "%s: %s", s, path)
	}
	if o.Cluster != s.cluster {
		return id, block.Errorf(block.Corrupt, "%s: %s is an object of the cluster %s", s, path, o.Cluster)
	}
	return o.Volume, nil
}

// checkPrefix is the prefix of the objects that Check writes.
const checkPrefix = "check-"

// Check writes, reads and deletes an object in the store. Its error says in one sentence what is
// wrong and what to do. Check does not assign an id to the store.
func (s *Store) Check(ctx context.Context) error {
	_, err := s.identity(ctx)
	if err != nil && block.KindOf(err) == block.NotFound {
		err = s.alone(ctx)
	}
	if err != nil {
		return err
	}
	path := s.dir() + checkPrefix + block.FormatUUID(s.newID())
	text := "Firn tries whether it can store, read and delete here. This object can go.\n"
	if err := s.bucket.Put(ctx, path, []byte(text)); err != nil {
		return err
	}
	const from, to = 5, 10
	got, err := s.bucket.Get(ctx, path, from, to-from)
	if err == nil && string(got) != text[from:to] {
		err = block.Errorf(block.Corrupt,
			"%s gives other bytes than it was given: asked for %q of an object, it answered %q", s, text[from:to], got)
	}
	if gone := s.bucket.Delete(ctx, path); err == nil {
		err = gone
	}
	return err
}
