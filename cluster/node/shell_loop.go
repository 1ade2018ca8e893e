package node

import "firn.io/firn/internal/loop"

// Loop is the loop of a node in a real process: a loop.System or a loop.Sharded.
type Loop interface {
	loop.Loop
	// Call runs fn on the loop and waits for it. It returns false if the loop stopped first.
	Call(fn func()) bool
}
