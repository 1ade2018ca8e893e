package backup

import (
	"sync"

	"firn.io/firn/internal/block"
)

const (
	// maxStreams is how many sequential readers are told apart.
	maxStreams = 8
	// aheadStepBytes is what one request of the readahead fetches. It divides a chunk.
	aheadStepBytes = 1 << 20
	// reorderedReads is by how many of its reads a stream may be out of order.
	reorderedReads = 4
)

// readahead finds sequential readers. It stays ahead of each by up to half of what that one has read.
type readahead struct {
	maxBytes int64
	running  sync.WaitGroup

	mu sync.Mutex
	// streams has the most recently used one first.
	streams [maxStreams]readStream
	// steps counts the steps in flight.
	steps int
}

// readStream is a series of reads between begin and end. What lies before ahead has been requested.
type readStream struct{ begin, end, bytes, ahead int64 }

// note adds a read to the stream that it continues, or to a new one.
func (a *readahead) note(from, to int64) *readStream {
	s, at := readStream{begin: from}, maxStreams-1
	for i, old := range a.streams {
		near := max(from-old.end, old.end-from) <= reorderedReads*(to-from)
		if old.bytes > 0 && (near || from >= old.end && from < old.ahead) {
			s, at = old, i
			break
		}
	}
	s.end = max(s.end, to)
	s.bytes = min(s.bytes+to-from, s.end-s.begin)
	copy(a.streams[1:], a.streams[:at])
	a.streams[0] = s
	return &a.streams[0]
}

// readAhead notes a read, and begins to fetch what will probably be read next.
func (r *Reader) readAhead(from, to int64) {
	a := &r.ahead
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.note(from, to)
	window := min((s.bytes-(to-from))/2, a.maxBytes)
	if sparse := s.bytes < (s.end-s.begin)/4*3; sparse || window < aheadStepBytes/2 || r.life.Err() != nil {
		return
	}
	// Half of the requests stay free for reads that somebody waits for.
	for s.ahead = max(s.ahead, s.end); s.ahead < min(s.end+window, r.Size()) && a.steps < maxRequests/2; a.steps++ {
		c, end := block.ChunkAt(s.ahead), (s.ahead/aheadStepBytes+1)*aheadStepBytes
		want := touched(c, s.ahead, end)
		s.ahead = end
		a.running.Go(func() {
			_ = r.readChunk(r.life, c, want, func(int, []byte) {}) // a read of these blocks meets the error again
			a.mu.Lock()
			defer a.mu.Unlock()
			a.steps--
		})
	}
}
