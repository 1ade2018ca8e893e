package progress

import (
	"context"
)

// Call makes one call of a gRPC method, while r shows what is being waited for.
func Call[Q, A, O any](ctx context.Context, r Reporter, what string,
	method func(context.Context, Q, ...O) (A, error), request Q) (response A, err error) {
	err = r.Waiting(ctx, what, func(ctx context.Context) (err error) {
		response, err = method(ctx, request)
		return err
	})
	return response, err
}
