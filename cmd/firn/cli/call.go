package cli

import (
	"context"

	"google.golang.org/grpc"

	"firn.io/firn/cmd/firn/console"
)

// method is a method of the client, such as r.API().Admin.Status.
type method[Q, A any] = func(context.Context, Q, ...grpc.CallOption) (A, error)

// call sends one request. On a terminal it shows what it is waiting for, if that takes long.
func call[Q, A any](ctx context.Context, r *console.Remote, what string, send method[Q, A],
	request Q) (response A, err error) {
	err = r.Waiting(ctx, what, func(ctx context.Context) (err error) {
		response, err = send(ctx, request)
		return err
	})
	return response, err
}
