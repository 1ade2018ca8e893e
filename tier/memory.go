package tier

import (
	"context"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

// Faults configures what goes wrong in a Memory. The zero value means no faults. Chances are per
// call, from 0 to 1.
type Faults struct {
	// Away makes every call fail without an effect.
	Away bool
	// Lost is the chance that a call takes effect but returns Unavailable.
	Lost float64
	// Short is the chance that Get returns too few bytes. Wrong is the chance that Get flips a bit.
	Short, Wrong float64
	// Blink makes the first Get of each object find nothing.
	Blink bool
	// Full makes every Put fail with ErrFull. Locked makes every Delete fail with ErrLocked.
	Full, Locked bool
	// Slow bounds how long a call takes. See Latency.
	Slow time.Duration
}

// Memory is a Bucket in memory with configurable faults, for tests and the simulator. It uses no
// goroutine and no clock but that of SetClock, and all randomness comes from the rand given to NewMemory.
type Memory struct {
	mu      sync.Mutex
	rand    *rand.Rand
	faults  Faults
	objects map[string][]byte
	items   map[string]Item // of the objects
	now     func() time.Time
	used    map[string]bool // every name that was ever stored
	reused  string
	blinked map[string]bool // see Faults.Blink
}

// NewMemory returns an empty bucket. It uses r only during calls of its methods.
func NewMemory(r *rand.Rand) *Memory {
	return &Memory{rand: r, objects: map[string][]byte{}, items: map[string]Item{}, used: map[string]bool{},
		now: func() (none time.Time) { return none }}
}

// SetClock sets the store's own clock, which dates the objects stored from now on. Until then, they have no date.
func (m *Memory) SetClock(now func() time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.now = now
}

// Archive moves an object to an archive class, in which it is listed but cannot be read.
func (m *Memory) Archive(name string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if item, ok := m.items[name]; ok {
		item.Archived = true
		m.items[name] = item
	}
}

// SetFaults sets the faults for all later calls.
func (m *Memory) SetFaults(f Faults) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.faults, m.blinked = f, map[string]bool{}
}

// Latency returns a random duration for the next call. Simulated loops use it for work of class
// loop.Cold.
func (m *Memory) Latency(r *rand.Rand) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Millisecond + time.Duration(r.Int64N(int64(max(m.faults.Slow, 20*time.Millisecond))))
}

// Names returns the names of all objects, sorted.
func (m *Memory) Names() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.names()
}

func (m *Memory) names() []string { return slices.Sorted(maps.Keys(m.objects)) }

// Reused returns the name of a cold object that was stored twice, or "" if there is none. Firn must never
// store a name twice.
func (m *Memory) Reused() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.reused
}

// Heard implements Bucket.
func (m *Memory) Heard() uint64 { return 0 }

func (m *Memory) String() string { return "the simulated bucket" }

// hit returns true with the given chance.
func (m *Memory) hit(chance float64) bool { return chance > 0 && m.rand.Float64() < chance }

// call runs do under the mutex, unless ctx has ended or a fault prevents it.
func (m *Memory) call(ctx context.Context, do func() error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := ctx.Err(); err != nil {
		return block.Wrap(block.Unavailable, err, "%s", m)
	}
	if m.faults.Away {
		return block.Errorf(block.Unavailable, "%s is away", m)
	}
	err := do()
	if err == nil && m.hit(m.faults.Lost) {
		err = block.Errorf(block.Unavailable, "%s: the answer was lost", m)
	}
	return err
}

// Put implements Bucket.
func (m *Memory) Put(ctx context.Context, name string, p []byte) error {
	return m.call(ctx, func() error {
		if m.faults.Full {
			return refusal(ErrFull, "%s is full", m)
		}
		if base := path.Base(name); m.used[name] && base != identityName && base != claimName {
			m.reused = name
		}
		m.used[name] = true
		m.objects[name] = slices.Clone(p)
		m.items[name] = Item{Name: name, Size: int64(len(p)), Stored: m.now()}
		return nil
	})
}

// Get implements Bucket.
func (m *Memory) Get(ctx context.Context, name string, off, n int64) (p []byte, err error) {
	err = m.call(ctx, func() error {
		object, ok := m.objects[name]
		if m.faults.Blink && !m.blinked[name] {
			m.blinked[name], ok = true, false
		}
		if !ok {
			return block.Errorf(block.NotFound, "%s has no %s", m, name)
		}
		if m.items[name].Archived {
			return refusal(ErrArchived, "%s: %s is archived", m, name)
		}
		off = min(off, int64(len(object)))
		p = slices.Clone(object[off:min(off+n, int64(len(object)))])
		if len(p) > 0 && m.hit(m.faults.Short) {
			p = p[:m.rand.IntN(len(p))]
		}
		if len(p) > 0 && m.hit(m.faults.Wrong) {
			p[m.rand.IntN(len(p))] ^= 1 << m.rand.IntN(8)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

// Delete implements Bucket.
func (m *Memory) Delete(ctx context.Context, name string) error {
	return m.call(ctx, func() error {
		if m.faults.Locked {
			return refusal(ErrLocked, "%s: %s is locked", m, name)
		}
		delete(m.objects, name)
		delete(m.items, name)
		return nil
	})
}

// List implements Bucket.
func (m *Memory) List(ctx context.Context, folder string, each func(Item) bool) error {
	var found []Item
	err := m.call(ctx, func() error {
		for _, name := range m.names() {
			rest, ok := strings.CutPrefix(name, folder)
			if !ok {
				continue
			}
			item := m.items[name]
			if first, _, deeper := strings.Cut(rest, "/"); deeper {
				item = Item{Name: folder + first + "/"}
			}
			if len(found) == 0 || found[len(found)-1].Name != item.Name {
				found = append(found, item)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, item := range found {
		if !each(item) {
			break
		}
	}
	return nil
}

// Next implements Bucket.
func (m *Memory) Next(ctx context.Context, folder, after string, max int) (found []string, err error) {
	err = m.call(ctx, func() error {
		for _, name := range m.names() {
			if len(found) < max && name > after && strings.HasPrefix(name, folder) {
				found = append(found, name)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return found, nil
}
