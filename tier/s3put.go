package tier

import (
	"bytes"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"hash"
	"net/http"
	"runtime"
	"slices"

	"github.com/minio/minio-go/v7"

	"firn.io/firn/internal/block"
)

// The headers of a PUT that a server need not support, as a set of bits.
const (
	withChecksum  uint32 = 1 << iota // x-amz-checksum-crc32c
	withCondition                    // If-None-Match: *
)

// AddOnly makes b send `If-None-Match: *` with each Put, if it is on an S3 server that takes the header. The
// bucket's policy can then demand the header, and so forbid overwriting. Where nothing forbids it, Put works as
// before. Call AddOnly before b is used.
func AddOnly(b Bucket) {
	if b, ok := b.(*s3); ok {
		b.headers.Or(withCondition)
	}
}

// errTaken is the error of a conditional PUT to a name that exists.
var errTaken = block.Errorf(block.Exists, "the object exists")

// Put implements Bucket.
func (b *s3) Put(ctx context.Context, name string, p []byte) error {
	headers := b.headers.Load()
	err := b.put(ctx, name, p, headers)
	if !errors.Is(err, errTaken) {
		return err
	}
	// An earlier attempt may have arrived, although its answer did not.
	if same, err := b.holds(ctx, name, p); same || err != nil && Passing(err) {
		return err
	}
	return b.put(ctx, name, p, headers&^withCondition)
}

// holds reports whether the object of that name is p.
func (b *s3) holds(ctx context.Context, name string, p []byte) (bool, error) {
	got, err := b.Get(ctx, name, 0, int64(len(p))+1)
	if errors.Is(err, block.NotFound) {
		return false, nil
	}
	return err == nil && bytes.Equal(got, p), err
}

// put stores p, with as many of the given headers as the server takes. It checks the ETag or the checksum that the
// server computed. If neither matches, it reads the object back.
func (b *s3) put(ctx context.Context, name string, p []byte, headers uint32) error {
	sum := digest(md5.New(), p)
	_, sha := Hashed(ctx, p)
	crc := base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, block.CRC(p)))
	var info minio.UploadInfo
	send := func(ctx context.Context, headers uint32) (err error) {
		// Pass the hash of the whole object, so that the body is sent unchanged. Otherwise it
		// would be sent in signed chunks, and some servers store the signatures too.
		o := minio.PutObjectOptions{DisableContentSha256: true, ContentType: "application/octet-stream"}
		if headers&withChecksum != 0 {
			o.UserMetadata = map[string]string{"X-Amz-Checksum-Crc32c": crc}
		}
		if headers&withCondition != 0 {
			o.SetMatchETagExcept("*")
		}
		info, err = b.core.PutObject(ctx, b.bucket, b.prefix+name, bytes.NewReader(p), int64(len(p)),
			base64.StdEncoding.EncodeToString(sum), hex.EncodeToString(sha[:]), o)
		if headers&withCondition != 0 && minio.ToErrorResponse(err).StatusCode == http.StatusPreconditionFailed {
			return errTaken
		}
		return err
	}
	err := b.call(ctx, func(ctx context.Context) (err error) {
		for _, without := range []uint32{0, withChecksum, withCondition, withChecksum | withCondition} {
			if without&^headers != 0 {
				continue
			}
			if err = send(ctx, headers&^without); err == nil {
				b.headers.And(^without)
			}
			if !b.refusesHeader(err) {
				break
			}
		}
		return err
	})
	if errors.Is(err, block.NotFound) {
		return block.Errorf(block.Unavailable, "%s: the server answers the upload of %s with NoSuchKey", b, name)
	}
	if err != nil || info.ETag == hex.EncodeToString(sum) || info.ChecksumCRC32C == crc {
		return err
	}
	same, err := b.holds(ctx, name, p)
	if err == nil && !same {
		err = block.Errorf(block.Unavailable,
			"%s: %s was stored and reads otherwise: this server does not keep what it is sent", b, name)
	}
	return err
}

// hashKey is the key under which a context has the hash of a slice.
type hashKey struct {
	first *byte
	bytes int
}

// Hashed returns the SHA-256 of p, and a context under which a Put of that very slice does not compute it again. p must
// not change while the context is in use.
func Hashed(ctx context.Context, p []byte) (context.Context, [sha256.Size]byte) {
	key := hashKey{bytes: len(p)}
	if len(p) > 0 {
		key.first = &p[0]
	}
	if sum, known := ctx.Value(key).([sha256.Size]byte); known {
		return ctx, sum
	}
	sum := [sha256.Size]byte(digest(sha256.New(), p))
	return context.WithValue(ctx, key, sum), sum
}

// digest returns the hash of p. It lets other goroutines run after each cell. Go cannot preempt the
// assembly code that hashes a slice, so hashing a whole object at once would hold up requests for hot
// data for milliseconds.
func digest(h hash.Hash, p []byte) []byte {
	for cell := range slices.Chunk(p, cellBytes) {
		h.Write(cell)
		runtime.Gosched()
	}
	return h.Sum(nil)
}
