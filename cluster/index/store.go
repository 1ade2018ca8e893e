package index

// Store is an ordered map of byte strings on one disk. Batches are atomic and become durable in
// order. A crash keeps everything that was committed before the last successful Flush began, and
// any prefix of the later batches. All methods may be called from any goroutine.
//
// An error from Commit or Flush is fatal, and the caller must treat the disk as failed (L8). The only
// exception is a Flush that fails with kind NoSpace.
type Store interface {
	// NewBatch returns an empty batch.
	NewBatch() Batch
	// Commit makes the batch visible. It does not wait for a sync, but may wait for room. The batch
	// must not be used afterwards.
	Commit(Batch) error
	// Flush returns once all batches committed before the call are durable. It fails with NoSpace if the file
	// system is full: committed batches then stay visible, and a later Flush makes them durable.
	Flush() error
	// Snapshot returns a view of what is visible now. It is valid until its Close.
	Snapshot() Snapshot
	// Close closes the store without flushing. All snapshots must be closed.
	Close() error
}

// Batch collects changes, which take effect in the order of the calls. It copies keys and values.
// It must not be used by several goroutines at once.
type Batch interface {
	// Set maps key to value.
	Set(key, value []byte)
	// Delete removes key if it exists.
	Delete(key []byte)
	// DeleteRange removes the keys in [from, to).
	DeleteRange(from, to []byte)
	// Size returns the approximate size of the batch in bytes.
	Size() int
}

// Snapshot is an unchanging view of a store. It may be used from any goroutine.
type Snapshot interface {
	// Get appends the value of key to dst. ok is false if the key does not exist.
	Get(dst, key []byte) (value []byte, ok bool, err error)
	// Iterate returns an iterator over the keys in [from, to). Its first call must be Seek.
	Iterate(from, to []byte) (Iterator, error)
	// Close releases the view. All its iterators must be closed.
	Close() error
}

// Iterator walks through keys in ascending order. It must not be used by several goroutines at
// once.
type Iterator interface {
	// Seek moves to the first key at or after key, which must not be before the iterator's range.
	// It returns false if there is none, or after an error.
	Seek(key []byte) bool
	// Next moves to the following key. Like Seek, it returns false if there is none, or after an error.
	Next() bool
	// Key returns the current key. The caller must not change it. It is valid until the iterator
	// moves.
	Key() []byte
	// Value returns the current value, under the same conditions as Key.
	Value() []byte
	// Err returns the error that made Seek or Next return false, or nil at the end of the range.
	Err() error
	Close() error
}
