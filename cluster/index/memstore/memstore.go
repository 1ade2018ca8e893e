// Package memstore is the index.Store for tests and the simulator: a map in memory with the crash
// semantics that index.Store allows.
//
// The map is a persistent treap. A batch makes a new root and leaves the old ones unchanged. So a
// snapshot is a pointer, and a crash picks one of the roots since the last flush. Priorities are
// derived from keys, so that equal contents have equal shapes.
package memstore

import (
	"bytes"
	"sync"

	"firn.io/firn/cluster/index"
	"firn.io/firn/internal/block"
)

// Store is an index.Store in memory. New makes one.
type Store struct {
	mu sync.Mutex
	// roots[0] is durable, and the last root is visible. Each batch appends one.
	roots  []*treapNode
	open   int // number of open snapshots
	before func() error
	closed bool
}

// New returns an empty store.
func New() *Store { return &Store{roots: []*treapNode{nil}} }

// Crash returns a copy of the store as a crash may leave it. The copy has all flushed batches and up to n of
// the later ones, oldest first. s does not change.
func (s *Store) Crash(n int) *Store {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &Store{roots: []*treapNode{s.roots[min(n, len(s.roots)-1)]}}
}

// Unflushed returns how many batches a crash may lose.
func (s *Store) Unflushed() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.roots) - 1
}

// BeforeFlush sets a function that runs before each flush. If it returns an error, the flush fails
// with that error. Nil removes it. Tests use it to simulate a crash after a batch has become
// visible and before it is flushed.
func (s *Store) BeforeFlush(fn func() error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.before = fn
}

// NewBatch returns an empty batch.
func (s *Store) NewBatch() index.Batch { return &memBatch{} }

// Commit makes the batch visible.
func (s *Store) Commit(b index.Batch) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.err(); err != nil {
		return err
	}
	root := s.roots[len(s.roots)-1]
	for _, op := range b.(*memBatch).ops {
		switch {
		case op.to != nil:
			root = deleteRange(root, op.key, op.to)
		case op.remove:
			root = remove(root, op.key)
		default:
			root = insert(root, &treapNode{key: op.key, value: op.value, priority: priority(op.key)})
		}
	}
	s.roots = append(s.roots, root)
	return nil
}

// Flush makes all batches durable.
func (s *Store) Flush() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.err(); err != nil {
		return err
	}
	if s.before != nil {
		if err := s.before(); err != nil {
			return err
		}
	}
	s.roots = []*treapNode{s.roots[len(s.roots)-1]}
	return nil
}

func (s *Store) err() error {
	if s.closed {
		return block.Errorf(block.Internal, "memstore: used after Close")
	}
	return nil
}

// Snapshot returns a view of what is visible now.
func (s *Store) Snapshot() index.Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open++
	return &memSnapshot{store: s, root: s.roots[len(s.roots)-1]}
}

// Close closes the store. Crash can still use its content.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open > 0 {
		return block.Errorf(block.Internal, "memstore: closed with %d snapshots open", s.open)
	}
	s.closed = true
	return nil
}

type memBatch struct {
	ops  []batchOp
	size int
}

type batchOp struct {
	key, value, to []byte
	remove         bool
}

// Set maps key to value.
func (b *memBatch) Set(key, value []byte) {
	b.ops = append(b.ops, batchOp{key: bytes.Clone(key), value: append([]byte{}, value...)})
	b.size += len(key) + len(value)
}

// Delete removes key.
func (b *memBatch) Delete(key []byte) {
	b.ops = append(b.ops, batchOp{key: bytes.Clone(key), remove: true})
	b.size += len(key)
}

// DeleteRange removes the keys in [from, to).
func (b *memBatch) DeleteRange(from, to []byte) {
	b.ops = append(b.ops, batchOp{key: bytes.Clone(from), to: append([]byte{}, to...)})
	b.size += len(from) + len(to)
}

// Size returns the number of bytes in keys and values.
func (b *memBatch) Size() int { return b.size }

type memSnapshot struct {
	store *Store
	root  *treapNode
}

// Get returns the value of key.
func (s *memSnapshot) Get(dst, key []byte) ([]byte, bool, error) {
	for n := s.root; n != nil; {
		switch c := bytes.Compare(key, n.key); {
		case c == 0:
			return append(dst, n.value...), true, nil
		case c < 0:
			n = n.left
		default:
			n = n.right
		}
	}
	return dst, false, nil
}

// Iterate returns an iterator over [from, to).
func (s *memSnapshot) Iterate(from, to []byte) (index.Iterator, error) {
	return &memIterator{root: s.root, from: bytes.Clone(from), to: bytes.Clone(to)}, nil
}

// Close releases the view.
func (s *memSnapshot) Close() error {
	s.store.mu.Lock()
	defer s.store.mu.Unlock()
	s.store.open--
	return nil
}

type memIterator struct {
	root     *treapNode
	from, to []byte
	path     []*treapNode // a stack: the current node on top of its ancestors with greater keys
}

// Seek moves to the first key at or after key.
func (it *memIterator) Seek(key []byte) bool {
	if bytes.Compare(key, it.from) < 0 {
		panic("memstore: Seek to before the range") // index.Iterator forbids it
	}
	it.path = it.path[:0]
	for n := it.root; n != nil; {
		if bytes.Compare(n.key, key) < 0 {
			n = n.right
			continue
		}
		it.path = append(it.path, n)
		n = n.left
	}
	return it.valid()
}

// Next moves to the following key.
func (it *memIterator) Next() bool {
	if len(it.path) == 0 {
		return false
	}
	n := it.path[len(it.path)-1].right
	it.path = it.path[:len(it.path)-1]
	for ; n != nil; n = n.left {
		it.path = append(it.path, n)
	}
	return it.valid()
}

func (it *memIterator) valid() bool {
	if len(it.path) > 0 && bytes.Compare(it.Key(), it.to) < 0 {
		return true
	}
	it.path = it.path[:0]
	return false
}

// Key returns the current key.
func (it *memIterator) Key() []byte { return it.path[len(it.path)-1].key }

// Value returns the current value.
func (it *memIterator) Value() []byte { return it.path[len(it.path)-1].value }

// Err always returns nil.
func (it *memIterator) Err() error { return nil }

// Close does nothing.
func (it *memIterator) Close() error { return nil }
