package backup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"firn.io/firn/internal/block"
)

// Verified is the result of Verify for one backup.
type Verified struct {
	*Manifest
	// Damaged counts the damaged objects. A damaged table adds one for every chunk of its part. Err is
	// the error for one of these objects or tables.
	Damaged int
	Err     error
}

// chunkObject is an object with its chunk.
type chunkObject struct {
	chunk block.Chunk
	Object
}

// isDamage reports whether an error means that the store has lost or changed an object.
func isDamage(err error) bool { return errors.Is(err, block.Corrupt) || errors.Is(err, block.NotFound) }

// Verify reads all objects that the given backups of one volume need. Shared objects are read once.
// progress is called with the bytes read so far and the total. Damage is reported in the results; any
// other error ends Verify.
func (s *Store) Verify(ctx context.Context, all []*Manifest, progress func(done, all int64)) ([]Verified, error) {
	return s.VerifyChunks(ctx, all, func(block.Chunk) bool { return true }, progress)
}

// VerifyChunks is like Verify, but reads only the tables, and the objects of the wanted chunks.
func (s *Store) VerifyChunks(ctx context.Context, all []*Manifest, wanted func(block.Chunk) bool,
	progress func(done, all int64)) ([]Verified, error) {
	out := make([]Verified, len(all))
	var withData []int // the parts for which a backup has a table
	for i, m := range all {
		out[i].Manifest = m
		for _, ref := range m.Tables {
			withData = append(withData, ref.Part)
		}
	}
	slices.Sort(withData)
	withData = slices.Compact(withData)
	var mu sync.Mutex
	var done, total int64
	for _, read := range []bool{false, true} {
		for _, part := range withData {
			needed, err := s.needed(ctx, out, part, read)
			if err != nil {
				return nil, err
			}
			maps.DeleteFunc(needed, func(o chunkObject, _ []int) bool { return !wanted(o.chunk) })
			objects := slices.Collect(maps.Keys(needed))
			for _, o := range objects {
				if !read {
					total += int64(o.Bytes)
				}
			}
			if !read {
				continue
			}
			err = each(ctx, len(objects), func(ctx context.Context, i int) error {
				o := objects[i]
				_, err := s.object(ctx, all[0].Volume, o.chunk, o.Object)
				mu.Lock()
				defer mu.Unlock()
				if err != nil {
					if !isLost(err) {
						return err
					}
					for _, i := range needed[o] {
						out[i].Damaged++
						out[i].Err = err
					}
				}
				done += int64(o.Bytes)
				progress(done, total)
				return nil
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return out, nil
}

// needed maps each object of a part to the indexes of the given backups that need it. If the argument note is
// true, it records the error in each backup whose table is damaged.
func (s *Store) needed(ctx context.Context, all []Verified, part int, note bool) (map[chunkObject][]int, error) {
	out := map[chunkObject][]int{}
	for i := range all {
		if _, has := all[i].table(part); !has {
			continue
		}
		t, err := s.table(ctx, all[i].Manifest, part)
		if err != nil && !isLost(err) {
			return nil, err
		}
		if err != nil && note {
			all[i].Damaged += chunksOf(all[i].SizeBytes, part)
			all[i].Err = err
		}
		for c, objects := range t {
			for _, o := range objects {
				key := chunkObject{block.Chunk(part*PartChunks + c), o}
				out[key] = append(out[key], i)
			}
		}
	}
	return out, nil
}
