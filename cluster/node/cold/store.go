package cold

import (
	"context"
	"fmt"

	"firn.io/firn/internal/block"
)

// Store is an object store for chunks that are no longer written. Its methods block, are safe for
// concurrent use, and return soon after ctx has ended. Errors are of kind NotFound for a missing
// object, Corrupt for one whose bytes differ from what was stored, Denied, or Unavailable for
// temporary failures.
type Store interface {
	// Identify returns the id of the store that holds the cluster's objects. If create is set and the
	// store has neither an id nor objects, Identify assigns it an id. Two stores under one URL, such as
	// a folder on each of two machines, have different ids.
	Identify(ctx context.Context, create bool) (block.StoreID, error)
	// Put stores the blocks of a chunk under a name that was never used. When it returns nil, the store
	// has confirmed that it holds exactly these bytes. frames has an entry for each cell of the chunk
	// that has blocks, in order; bytes is the object's size.
	Put(ctx context.Context, name string, c *block.ColdChunk) (frames []block.ColdFrame, bytes int64, err error)
	// Read returns the blocks of each of the frames, which are adjacent in the object. The
	// caller compares them with the checksums of the index.
	Read(ctx context.Context, name string, frames []block.ColdFrame) ([][]byte, error)
	// Delete removes an object. It is not an error if the object is missing.
	Delete(ctx context.Context, name string) error
	// List returns the names of up to max objects in a folder, in byte order. The list starts after
	// the name given in the argument after. It returns fewer than max only at the end of the folder.
	// Some objects may be unfinished, or not created by Firn.
	List(ctx context.Context, folder, after string, max int) ([]string, error)
	// Dirs returns everything at the top level of the store: the folders of groups, whose names
	// end with a slash, and anything else.
	Dirs(ctx context.Context) ([]string, error)
	// Owner reads a whole object, and returns the volume whose blocks it holds. The error is of
	// kind Corrupt if the object does not belong to this cluster.
	Owner(ctx context.Context, name string) (block.VolumeID, error)
	// Claimed returns the claim that was written last, or an error of kind NotFound if there is none.
	Claimed(ctx context.Context) (block.StoreClaim, error)
	// Claim replaces the last claim.
	Claim(ctx context.Context, c block.StoreClaim) error
	// Heard returns a counter that increases as data arrive from the store, if the implementation can
	// detect that. It does not block.
	Heard() uint64
}

// MigratingStore is an object store that replaces the cluster's former store.
type MigratingStore interface {
	fmt.Stringer
	// Former returns the id of the former store.
	Former(ctx context.Context) (block.StoreID, error)
	// Adopt copies an object from the former store, unless this store already has it.
	Adopt(ctx context.Context, name string) error
}
