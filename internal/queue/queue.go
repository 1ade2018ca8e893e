// Package queue keeps a first-in, first-out queue in a plain slice.
package queue

import "slices"

// short is the queue length up to which moving the elements to the front costs less than allocating a new array.
const short = 64

// Shift removes the first element of q. A short queue moves to the front of its array, so that later appends
// need not allocate. Pointers into q, and other slices of it, are invalid afterwards.
func Shift[T any](q []T) []T {
	if len(q) <= short {
		return slices.Delete(q, 0, 1)
	}
	clear(q[:1])
	return q[1:]
}
