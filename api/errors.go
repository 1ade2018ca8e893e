package api

import (
	"context"
	"errors"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// kindTable is the only place that maps error kinds to exit codes and gRPC codes. Scripts rely on
// the exit codes, so they never change. 0 means success, 1 an error without a kind, 2 a wrong
// command line.
var kindTable = map[block.Kind]struct {
	exit int
	code codes.Code
}{
	block.Internal:    {1, codes.Internal},
	block.Invalid:     {2, codes.InvalidArgument},
	block.NotFound:    {3, codes.NotFound},
	block.Exists:      {4, codes.AlreadyExists},
	block.Busy:        {5, codes.FailedPrecondition},
	block.Unavailable: {6, codes.Unavailable},
	block.NoSpace:     {7, codes.ResourceExhausted},
	block.ReadOnly:    {8, codes.FailedPrecondition},
	block.OutOfRange:  {9, codes.OutOfRange},
	block.Fenced:      {10, codes.Aborted},
	block.Corrupt:     {11, codes.DataLoss},
	block.Denied:      {12, codes.PermissionDenied},
	block.Unsupported: {13, codes.Unimplemented},
	block.Canceled:    {130, codes.Canceled},
}

// ExitCode returns the process's exit code for err.
func ExitCode(err error) int {
	if err == nil {
		return 0
	}
	return kindTable[block.KindOf(err)].exit
}

// ToStatus converts err to a gRPC status that keeps its kind and text.
func ToStatus(err error) error {
	if err == nil {
		return nil
	}
	kind := block.KindOf(err)
	switch {
	case kind != block.Internal:
	case errors.Is(err, context.Canceled):
		kind = block.Canceled
	case errors.Is(err, context.DeadlineExceeded):
		kind = block.Unavailable
	}
	st := status.New(kindTable[kind].code, err.Error())
	if detailed, e := st.WithDetails(&ErrorKind{Kind: uint32(kind)}); e == nil {
		st = detailed
	}
	return st.Err()
}

// KeepKinds is a server interceptor that applies ToStatus.
func KeepKinds(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	answer, err := handle(ctx, req)
	return answer, ToStatus(err)
}

// ErrNoTLS means that the server answers but the TLS handshake fails. The error of such a call wraps it.
var ErrNoTLS = errors.New("its certificate must name that address, and --tls-ca must contain the authority of both sides' certificates")

// FromStatus is the inverse of ToStatus, for the error of a call to addr.
func FromStatus(err error, addr string) error {
	if err == nil {
		return nil
	}
	st := status.Convert(err)
	for _, d := range st.Details() {
		if k, ok := d.(*ErrorKind); ok {
			return block.Errorf(block.Kind(k.Kind), "%s", textfmt.OneLine(st.Message()))
		}
	}
	switch st.Code() {
	case codes.Unavailable:
		_, why, refused := strings.Cut(st.Message(), "authentication handshake failed: ")
		if !refused {
			// In TLS 1.3, a client learns only after its handshake that its certificate is refused.
			_, why, refused = strings.Cut(st.Message(), "server preface: remote error: ")
		}
		if refused {
			return block.Wrap(block.Unavailable, ErrNoTLS, "the TLS handshake with %s failed (%s)",
				addr, strings.TrimSuffix(why, `"`))
		}
		if strings.Contains(st.Message(), "server preface") {
			return block.Errorf(block.Unavailable,
				"%s accepts connections but does not answer: it expects TLS (--tls-cert, --tls-key, --tls-ca), is still starting, hangs, or is not the --api of a gateway", addr)
		}
		return block.Errorf(block.Unavailable,
			"no answer from %s (%s); start `firn up` or `firn gateway`, or give the right address with --api or FIRN_API",
			addr, dialFailure(st.Message()))
	case codes.DeadlineExceeded:
		return block.Errorf(block.Unavailable,
			"no answer from %s in time; `firn health` may show why, and --timeout waits longer", addr)
	case codes.Canceled:
		return block.Errorf(block.Canceled, "interrupted")
	case codes.Unimplemented:
		return block.Errorf(block.Unsupported,
			"%s does not know this command: upgrade it, or name a newer gateway with --api", addr)
	}
	return block.Wrap(block.Internal, err, "call to %s", addr)
}

// dialFailure returns the part of gRPC's text that says why the connection failed.
func dialFailure(text string) string {
	if _, why, ok := strings.Cut(text, "Error while dialing: "); ok {
		return strings.TrimSuffix(why, `"`)
	}
	return text
}
