package transport

const (
	// sharedBytes is the size of an array that several headers share.
	sharedBytes = 4 << 10
	// maxShared is the size above which a header gets an array of its own.
	maxShared = sharedBytes / 4
)

// Headers allocates small headers from shared arrays, so that few of them need a heap allocation. No
// byte is handed out twice, so a header may be kept indefinitely; it keeps its array alive. The zero
// value is ready for use, by one goroutine at a time.
type Headers struct {
	rest []byte // the unused part of the newest array
	size int    // of that array; it starts small, in case there is only one header
}

// New returns an empty slice with room for n bytes. Appending more moves it to another array.
func (h *Headers) New(n int) []byte {
	if n > maxShared {
		return make([]byte, 0, n)
	}
	if n > len(h.rest) {
		h.size = min(max(2*h.size, n), sharedBytes)
		h.rest = make([]byte, h.size)
	}
	b := h.rest[:0:n]
	h.rest = h.rest[n:]
	return b
}
