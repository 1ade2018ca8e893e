package tier

import (
	"context"
	"strings"

	"github.com/minio/minio-go/v7"

	"firn.io/firn/internal/block"
)

// walk calls each for what the server lists, with names that lack the bucket's prefix, until each returns false.
// It returns nil only if it has seen the end of the listing, or each has stopped it.
func (b *s3) walk(ctx context.Context, o minio.ListObjectsOptions, each func(minio.ObjectInfo) bool) error {
	o.Prefix = b.prefix + o.Prefix
	for found := range b.core.ListObjectsIter(ctx, b.bucket, o) {
		if found.Err != nil {
			return found.Err
		}
		if !strings.HasPrefix(found.Key, o.Prefix) {
			return block.Errorf(block.Unavailable,
				"%s: the server lists names with another prefix than it was asked for", b)
		}
		if found.Key = found.Key[len(b.prefix):]; !each(found) {
			return nil
		}
	}
	return ctx.Err() // if ctx ends between two pages, the library ends the listing as if it were complete
}

// List implements Bucket.
func (b *s3) List(ctx context.Context, folder string, each func(Item) bool) error {
	return b.call(ctx, func(ctx context.Context) error {
		return b.walk(ctx, minio.ListObjectsOptions{Prefix: folder},
			func(o minio.ObjectInfo) bool { return each(itemOf(o)) })
	})
}

// itemOf converts an entry of a listing. Glacier Instant Retrieval (GLACIER_IR) and Google's ARCHIVE can be read at
// once, so they do not count as archived.
func itemOf(o minio.ObjectInfo) Item {
	return Item{o.Key, o.Size, o.LastModified, o.StorageClass == "GLACIER" || o.StorageClass == "DEEP_ARCHIVE"}
}

// Next implements Bucket.
func (b *s3) Next(ctx context.Context, folder, after string, max int) (names []string, err error) {
	o := minio.ListObjectsOptions{Prefix: folder, Recursive: true, MaxKeys: min(max, s3Page)}
	if after != "" {
		o.StartAfter = b.prefix + after
	}
	err = b.call(ctx, func(ctx context.Context) error {
		names = nil
		return b.walk(ctx, o, func(found minio.ObjectInfo) bool {
			if found.Key > after { // some servers ignore StartAfter
				names = append(names, found.Key)
			}
			return len(names) != max
		})
	})
	if err != nil {
		return nil, err
	}
	return names, nil
}
