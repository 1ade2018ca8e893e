package cli

import (
	"context"
	"io"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/progress"
)

// clientMethod is a method of the client, such as r.API().Admin.Status.
type clientMethod[Q, A any] = func(context.Context, Q, ...grpc.CallOption) (A, error)

// call sends one request. On a terminal it shows what it is waiting for, if that takes long.
func call[Q, A any](ctx context.Context, r *term.Remote, what string, send clientMethod[Q, A],
	request Q) (A, error) {
	return progress.Call(ctx, r, what, send, request)
}

// ask sends the only request of a command, and prints the answer: as it is with --json, and otherwise with text.
func ask[Q any, A proto.Message](cmd *cobra.Command, r *term.Remote, what string, send clientMethod[Q, A],
	request Q, text func(io.Writer, A)) error {
	answer, err := call(cmd.Context(), r, what, send, request)
	if err != nil {
		return err
	}
	return r.Print(JSON(answer), func(w io.Writer) { text(w, answer) })
}

// callByID is call for a volume that was looked up before. A rename meanwhile changes nothing (O4).
func callByID[Q, A any](ctx context.Context, r *term.Remote, what string, send clientMethod[Q, A], v *api.Volume,
	request func(name string) Q) (response A, err error) {
	err = r.Waiting(ctx, what, func(ctx context.Context) error {
		return r.API().ByID(ctx, v, func(name string) (err error) {
			response, err = send(ctx, request(name))
			return err
		})
	})
	return response, err
}
