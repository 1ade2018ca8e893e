// Package hangup lets a frontend tell storage that a client has left. Unlike the end of a context, this does not
// cancel the client's requests: they are to be carried out at once, before they can overwrite newer data.
package hangup

import "context"

type key struct{}

// With returns a context for the requests of a client. The caller closes left when that client has hung up.
func With(ctx context.Context, left <-chan struct{}) context.Context {
	return context.WithValue(ctx, key{}, left)
}

// Of returns the channel that was given to With, or nil.
func Of(ctx context.Context) <-chan struct{} {
	left, _ := ctx.Value(key{}).(<-chan struct{})
	return left
}
