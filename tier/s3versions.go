package tier

import (
	"context"
	"slices"
	"time"

	"github.com/minio/minio-go/v7"

	"firn.io/firn/internal/block"
)

// versionedBucket is a read-only Bucket: an S3 bucket with versioning, as it was at one time.
type versionedBucket struct {
	now *s3
	at  time.Time
}

// AsOf returns b as it was at the given time of the server's clock, for reading. It has the versions that were
// current then, as far as the server still keeps them. The error is of kind Invalid if b is not on an S3 server.
func AsOf(b Bucket, at time.Time) (Bucket, error) {
	now, ok := b.(*s3)
	if !ok {
		return nil, block.Errorf(block.Invalid, "%s keeps no versions of objects: only S3 buckets do", b)
	}
	return versionedBucket{now, at}, nil
}

// current calls each for the version that was current of every name with the given prefix, and for every subfolder.
// With orFirst, a name that has only later versions counts with the first of them.
func (b versionedBucket) current(ctx context.Context, prefix string, orFirst bool,
	each func(minio.ObjectInfo) bool) error {
	var names []string
	var newest map[string]minio.ObjectInfo
	err := b.now.call(ctx, func(ctx context.Context) error {
		names, newest = nil, map[string]minio.ObjectInfo{}
		return b.now.walk(ctx, minio.ListObjectsOptions{Prefix: prefix, WithVersions: true},
			func(o minio.ObjectInfo) bool {
				late := o.LastModified.After(b.at)
				if late && (!orFirst || o.IsDeleteMarker) {
					return true
				}
				other, known := newest[o.Key]
				if !known {
					names = append(names, o.Key)
				}
				// Newer versions are listed first.
				if !known || other.LastModified.After(b.at) || !late && o.LastModified.After(other.LastModified) {
					newest[o.Key] = o
				}
				return true
			})
	})
	if err != nil {
		return err
	}
	for _, name := range names {
		if o := newest[name]; !o.IsDeleteMarker && !each(o) {
			break
		}
	}
	return nil
}

// List implements Bucket. It includes subfolders that were still empty.
func (b versionedBucket) List(ctx context.Context, folder string, each func(Item) bool) error {
	return b.current(ctx, folder, false, func(o minio.ObjectInfo) bool { return each(itemOf(o)) })
}

// Next implements Bucket.
func (b versionedBucket) Next(ctx context.Context, folder, after string, max int) (names []string, err error) {
	err = b.current(ctx, folder, false, func(o minio.ObjectInfo) bool {
		if o.Key > after {
			names = append(names, o.Key)
		}
		return true
	})
	slices.Sort(names)
	return names[:min(max, len(names))], err
}

// Get implements Bucket. Of a name that has only later versions, it reads the first, because some servers date a
// version by when it was replaced.
func (b versionedBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	version, found := "", false
	err := b.current(ctx, name, true, func(o minio.ObjectInfo) bool {
		version, found = o.VersionID, o.Key == name
		return !found
	})
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, block.Errorf(block.NotFound, "%s: there was no such object", b)
	}
	return b.now.getVersion(ctx, name, version, off, n)
}

// Put implements Bucket. It always fails.
func (b versionedBucket) Put(context.Context, string, []byte) error {
	return refusal(ErrReadOnly, "%s can only be read", b)
}

// Delete implements Bucket. It always fails.
func (b versionedBucket) Delete(ctx context.Context, name string) error { return b.Put(ctx, name, nil) }

// Heard implements Bucket.
func (b versionedBucket) Heard() uint64 { return b.now.Heard() }

func (b versionedBucket) String() string { return b.now.String() }
