package vfs

import (
	"io"
	iofs "io/fs"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"

	"firn.io/firn/internal/block"
)

// Op identifies a file system call for Rules.
type Op uint8

const (
	// OpOpen is FS.Open.
	OpOpen Op = iota
	// OpRead is File.ReadAt.
	OpRead
	// OpWrite is File.WriteAt and File.WriteAtv.
	OpWrite
	// OpSync is File.Sync.
	OpSync
	// OpSize is File.Allocate and File.Truncate.
	OpSize
	// OpNames is Remove, RemoveAll, Rename, MkdirAll and the creation of files.
	OpNames
	// OpSyncDir is FS.SyncDir.
	OpSyncDir
)

// Call describes one call of a simulated file system.
type Call struct {
	Op   Op
	Name string // of the file or folder
	Off  int64  // OpRead, OpWrite
	Len  int
}

// Rule is called before each file system call, in call order. If it returns an error, the call
// fails with it. As on real systems, a failed write may have reached the disk in part. A failed
// sync loses the unsynced data, although that stays readable until a crash. A Rule must not call
// the file system, except Kill.
type Rule func(Call) error

// Partial is returned by a Rule for a write that fails after its first Bytes bytes.
type Partial struct {
	Bytes int
	Err   error
}

func (p *Partial) Error() string { return p.Err.Error() }

// Unwrap returns the cause.
func (p *Partial) Unwrap() error { return p.Err }

// ReadFault is a fault in a read: an error or wrong data. The zero value is no fault.
type ReadFault struct {
	Err error
	// Shift makes the disk read that many bytes further on, as in a misdirected read.
	Shift int64
	// Stale returns sectors as they were before the last sync that changed them.
	Stale bool
}

// ReadRule is called before each read that the Rule has allowed. It must not call the file system.
type ReadRule func(Call) ReadFault

// Sim is a simulated disk with its file system. Writes are readable at once. They become durable
// only with Sync (contents and length) or SyncDir (names).
//
// Crash returns the disk as found after a power failure. Any subset of the unsynced changes may survive: each
// sector of 512 bytes, each file length and each name is decided separately. An overwritten sector may hold any
// version since its last sync.
//
// Sim starts no goroutines, and its only randomness is the source passed to Crash, so runs can be
// replayed exactly.
type Sim struct {
	mu       sync.Mutex
	root     *simNode
	capacity int64
	used     int64
	rule     Rule
	readRule ReadRule
	held     *sync.Cond // not nil while file calls are stalled
	dead     error
	counters [NumClasses]atomicCounts
}

// simNode is a file or a folder.
type simNode struct {
	dir  bool
	file simData

	// For folders: the current entries, the durable entries, and the unsynced changes that turn the durable entries
	// into the current ones.
	names   map[string]*simNode
	durable map[string]*simNode
	changes []dirChange
	locked  bool
}

// dirChange is one change of names in a folder. A rename within a folder is one change with two names. A rename
// across folders is one change in each folder.
type dirChange struct {
	names []string
	nodes []*simNode // what each name refers to after the change; nil for a removed name
}

// NewSim returns an empty disk. capacity bounds the total bytes of all files; 0 means no limit.
func NewSim(capacity int64) *Sim {
	s := &Sim{capacity: capacity}
	s.root = s.newNode(true)
	return s
}

func (s *Sim) newNode(dir bool) *simNode {
	n := &simNode{dir: dir}
	if dir {
		n.names, n.durable = map[string]*simNode{}, map[string]*simNode{}
	}
	return n
}

// SetRule replaces the rule; nil removes it.
func (s *Sim) SetRule(r Rule) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rule = r
}

// SetReadRule replaces the rule for reads; nil removes it. While a rule is set, the disk keeps old
// content for stale reads.
func (s *Sim) SetReadRule(r ReadRule) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readRule = r
}

// Stall makes every read, write and sync wait until release is called. In virtual time, use the
// latency of the Loop instead.
func (s *Sim) Stall() (release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.held == nil {
		s.held = sync.NewCond(&s.mu)
	}
	c := s.held
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.held == c {
			s.held = nil
			c.Broadcast()
		}
	}
}

// SetCapacity changes the limit on the total bytes of all files.
func (s *Sim) SetCapacity(n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.capacity = n
}

// Kill makes every later call fail with err, as if the power were off, including the call that a
// Rule is deciding on. Crash then returns what is left. Kill may be called from a Rule or anywhere
// else.
func (s *Sim) Kill(err error) { s.dead = err }

// injectedError returns the error that the Rule or Kill injects into the call c, or nil. It runs at the
// beginning of every call, with mu held.
func (s *Sim) injectedError(c Call) error {
	if s.dead == nil && s.rule != nil {
		if err := s.rule(c); err != nil {
			return err
		}
	}
	return s.dead
}

// Crash returns the disk after a power failure. r decides which unsynced changes survive; if r is nil, none do.
// Files that are open on s still refer to s, not to the returned disk.
func (s *Sim) Crash(r *rand.Rand) *Sim {
	s.mu.Lock()
	defer s.mu.Unlock()
	after := &Sim{capacity: s.capacity}
	seen := map[*simNode]*simNode{}
	after.root = after.survive(s.root, r, seen)
	for c := range s.counters {
		from := s.counters[c].counts()
		to := &after.counters[c]
		to.reads.Store(from.Reads)
		to.readBytes.Store(from.ReadBytes)
		to.writes.Store(from.Writes)
		to.writtenBytes.Store(from.WrittenBytes)
		to.syncs.Store(from.Syncs)
	}
	return after
}

// survive copies what is left of n. It visits names in sorted order, so that each run draws the
// same random numbers.
func (s *Sim) survive(n *simNode, r *rand.Rand, seen map[*simNode]*simNode) *simNode {
	if m := seen[n]; m != nil {
		return m
	}
	m := s.newNode(n.dir)
	seen[n] = m
	if !n.dir {
		m.file = n.file.survive(r)
		s.used += m.file.size
		return m
	}
	names := make(map[string]*simNode, len(n.durable))
	for name, child := range n.durable {
		names[name] = child
	}
	// A change survives only if all earlier changes of its names did.
	lost := map[string]bool{}
	for _, c := range n.changes {
		keep := r != nil && r.IntN(2) == 0
		for _, name := range c.names {
			keep = keep && !lost[name]
		}
		for i, name := range c.names {
			switch {
			case !keep:
				lost[name] = true
			case c.nodes[i] == nil:
				delete(names, name)
			default:
				names[name] = c.nodes[i]
			}
		}
	}
	for _, name := range sortedNames(names) {
		child := s.survive(names[name], r, seen)
		m.names[name], m.durable[name] = child, child
	}
	return m
}

func sortedNames(m map[string]*simNode) []string {
	names := make([]string, 0, len(m))
	for name := range m {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// Corrupt inverts the bits of [off, off+n) of a file, both on the disk and for readers.
func (s *Sim) Corrupt(name string, off, n int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	f, err := s.find(name)
	if err != nil {
		return err
	}
	f.file.corrupt(off, n)
	return nil
}

func simError(k block.Kind, cause error, doing, name string) error {
	return block.Wrap(k, cause, "%s %s", doing, name)
}

func split(name string) []string {
	name = strings.Trim(path.Clean("/"+name), "/")
	if name == "" {
		return nil
	}
	return strings.Split(name, "/")
}

// find returns the file or folder with that name.
func (s *Sim) find(name string) (*simNode, error) {
	n := s.root
	for _, part := range split(name) {
		child := n.names[part]
		if child == nil {
			return nil, simError(block.NotFound, iofs.ErrNotExist, "find", name)
		}
		n = child
	}
	return n, nil
}

// parent returns the folder of a name, and the last element of the name.
func (s *Sim) parent(name string) (*simNode, string, error) {
	parts := split(name)
	if len(parts) == 0 {
		return nil, "", block.Errorf(block.Invalid, "%q names no file", name)
	}
	dir, err := s.find(path.Join(parts[:len(parts)-1]...))
	if err == nil && !dir.dir {
		err = simError(block.NotFound, iofs.ErrNotExist, "find", name)
	}
	return dir, parts[len(parts)-1], err
}

func (n *simNode) set(names []string, nodes []*simNode) {
	for i, name := range names {
		if nodes[i] == nil {
			delete(n.names, name)
		} else {
			n.names[name] = nodes[i]
		}
	}
	n.changes = append(n.changes, dirChange{names, nodes})
}

// Open implements FS.
func (s *Sim) Open(name string, f Flags, c Class) (File, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.injectedError(Call{Op: OpOpen, Name: name}); err != nil {
		return nil, err
	}
	dir, base, err := s.parent(name)
	if err != nil {
		return nil, err
	}
	n := dir.names[base]
	switch {
	case n == nil && f&Create == 0:
		return nil, simError(block.NotFound, iofs.ErrNotExist, "open", name)
	case n != nil && f&Create != 0 && f&Exclusive != 0:
		return nil, simError(block.Exists, iofs.ErrExist, "open", name)
	case n != nil && n.dir:
		return nil, block.Errorf(block.Invalid, "open %s: it is a folder", name)
	case n == nil:
		if err := s.injectedError(Call{Op: OpNames, Name: name}); err != nil {
			return nil, err
		}
		n = s.newNode(false)
		dir.set([]string{base}, []*simNode{n})
	}
	if f&Truncate != 0 {
		s.used -= n.file.size
		n.file.resize(0)
	}
	return &simFile{s: s, n: n, name: name, readOnly: f&ReadOnly != 0, c: &s.counters[c]}, nil
}

// Remove implements FS.
func (s *Sim) Remove(name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.injectedError(Call{Op: OpNames, Name: name}); err != nil {
		return err
	}
	dir, base, err := s.parent(name)
	if err != nil {
		return err
	}
	n := dir.names[base]
	switch {
	case n == nil:
		return simError(block.NotFound, iofs.ErrNotExist, "remove", name)
	case n.dir && len(n.names) > 0:
		return block.Errorf(block.Invalid, "remove %s: the folder is not empty", name)
	}
	s.used -= n.bytes()
	dir.set([]string{base}, []*simNode{nil})
	return nil
}

func (n *simNode) bytes() int64 {
	total := n.file.size
	for _, child := range n.names {
		total += child.bytes()
	}
	return total
}

// RemoveAll implements FS.
func (s *Sim) RemoveAll(name string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.injectedError(Call{Op: OpNames, Name: name}); err != nil {
		return err
	}
	dir, base, err := s.parent(name)
	if err != nil || dir.names[base] == nil {
		if err != nil && block.KindOf(err) != block.NotFound {
			return err
		}
		return nil
	}
	n := dir.names[base]
	s.used -= n.bytes()
	n.clear()
	dir.set([]string{base}, []*simNode{nil})
	return nil
}

// clear removes everything below a folder, each name as a separate change.
func (n *simNode) clear() {
	for _, name := range sortedNames(n.names) {
		n.names[name].clear()
		n.set([]string{name}, []*simNode{nil})
	}
}

// Rename implements FS.
func (s *Sim) Rename(from, to string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.injectedError(Call{Op: OpNames, Name: from}); err != nil {
		return err
	}
	fd, fb, err := s.parent(from)
	if err != nil {
		return err
	}
	td, tb, err := s.parent(to)
	if err != nil {
		return err
	}
	n := fd.names[fb]
	if n == nil {
		return simError(block.NotFound, iofs.ErrNotExist, "rename", from)
	}
	old := td.names[tb]
	if old == n {
		return nil
	}
	if old != nil {
		s.used -= old.bytes()
	}
	if fd == td {
		fd.set([]string{tb, fb}, []*simNode{n, nil})
		return nil
	}
	td.set([]string{tb}, []*simNode{n})
	fd.set([]string{fb}, []*simNode{nil})
	return nil
}

// List implements FS.
func (s *Sim) List(dir string) ([]string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dead != nil {
		return nil, s.dead
	}
	n, err := s.find(dir)
	if err != nil {
		return nil, err
	}
	if !n.dir {
		return nil, block.Errorf(block.Invalid, "list %s: it is no folder", dir)
	}
	return sortedNames(n.names), nil
}

// MkdirAll implements FS.
func (s *Sim) MkdirAll(dir string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.injectedError(Call{Op: OpNames, Name: dir}); err != nil {
		return err
	}
	n := s.root
	for _, part := range split(dir) {
		child := n.names[part]
		if child == nil {
			child = s.newNode(true)
			n.names[part], n.durable[part] = child, child
		}
		if !child.dir {
			return simError(block.Exists, iofs.ErrExist, "make folder", dir)
		}
		n = child
	}
	return nil
}

// SyncDir implements FS.
func (s *Sim) SyncDir(dir string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counters[ClassOther].syncs.Add(1)
	if err := s.injectedError(Call{Op: OpSyncDir, Name: dir}); err != nil {
		return syncError(err, dir)
	}
	n, err := s.find(dir)
	if err != nil {
		return err
	}
	n.durable = make(map[string]*simNode, len(n.names))
	for name, child := range n.names {
		n.durable[name] = child
	}
	n.changes = nil
	return nil
}

// Stat implements FS.
func (s *Sim) Stat(name string) (Info, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dead != nil {
		return Info{}, s.dead
	}
	n, err := s.find(name)
	if err != nil {
		return Info{}, err
	}
	return Info{Name: path.Base(name), Size: n.file.size, IsDir: n.dir}, nil
}

// Hold implements FS. On a simulated disk, a folder is never replaced by another one.
func (s *Sim) Hold(dir string) (Held, error) {
	if _, err := s.Stat(dir); err != nil {
		return nil, err
	}
	return simHeld{s, dir}, nil
}

type simHeld struct {
	s   *Sim
	dir string
}

func (h simHeld) Moved() (bool, error) {
	_, err := h.s.Stat(h.dir)
	return false, err
}

func (simHeld) Close() error { return nil }

type simLock struct {
	s *Sim
	n *simNode
}

func (l simLock) Close() error {
	l.s.mu.Lock()
	defer l.s.mu.Unlock()
	l.n.locked = false
	return nil
}

// Lock implements FS. A lock ends with the Sim, so a crash frees it.
func (s *Sim) Lock(name string) (io.Closer, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dead != nil {
		return nil, s.dead
	}
	dir, base, err := s.parent(name)
	if err != nil {
		return nil, err
	}
	n := dir.names[base]
	if n == nil {
		n = s.newNode(false)
		dir.set([]string{base}, []*simNode{n})
	}
	if n.locked {
		return nil, block.Errorf(block.Busy, "lock %s: it is held", name)
	}
	n.locked = true
	return simLock{s, n}, nil
}

// OverwritesInPlace implements FS.
func (s *Sim) OverwritesInPlace(string, bool) (bool, error) { return true, nil }

// Space implements FS.
func (s *Sim) Space(dir string) (Space, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dead != nil {
		return Space{}, s.dead
	}
	if s.capacity == 0 {
		return Space{TotalBytes: 1 << 50, FreeBytes: 1<<50 - s.used}, nil
	}
	return Space{TotalBytes: s.capacity, FreeBytes: max(0, s.capacity-s.used)}, nil
}

// Counts implements FS.
func (s *Sim) Counts(c Class) Counts { return s.counters[c].counts() }
