package client

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// The kinds of errors, for errors.Is. Every error of this package has one. They match the exit codes of the commands.
var (
	// ErrInvalid means that the request can never succeed as it stands.
	ErrInvalid error = block.Invalid
	// ErrNotFound means that the named object does not exist.
	ErrNotFound error = block.NotFound
	// ErrExists means that the name is taken.
	ErrExists error = block.Exists
	// ErrBusy means that a host, a clone or other work holds the object.
	ErrBusy error = block.Busy
	// ErrUnavailable means that no gateway, no etcd or no majority answers. A later try may succeed.
	ErrUnavailable error = block.Unavailable
	// ErrNoSpace means that the disks are too full, or that a quota or limit is reached.
	ErrNoSpace error = block.NoSpace
	// ErrReadOnly means that the request would change a read-only volume.
	ErrReadOnly error = block.ReadOnly
	// ErrOutOfRange means that an offset or a size is beyond its limit.
	ErrOutOfRange error = block.OutOfRange
	// ErrFenced means that a newer owner has taken the volume.
	ErrFenced error = block.Fenced
	// ErrCorrupt means that data are damaged, and that no good copy was found.
	ErrCorrupt error = block.Corrupt
	// ErrDenied means that the caller has no permission.
	ErrDenied error = block.Denied
	// ErrUnsupported means that the gateway, or another member of the cluster, is too old for the request.
	ErrUnsupported error = block.Unsupported
	// ErrCanceled means that the caller gave up.
	ErrCanceled error = block.Canceled
	// ErrInternal is the kind of all other errors.
	ErrInternal error = block.Internal
)

// An error may match one of these besides its kind.
var (
	// ErrOutcomeUnknown means that a change was sent and not answered. It may have been made, or may still be.
	ErrOutcomeUnknown = errors.New("the outcome is unknown")
	// ErrUnknownMethod means that the gateway's release does not have the method. The kind is ErrUnsupported.
	ErrUnknownMethod = errors.New("the gateway does not have the method")
)

// callError is the failure of a call at one gateway.
type callError struct {
	error  // has the kind and the text
	status *status.Status
	// sent is false if the request is sure not to have left this process.
	sent bool
	// answered is true if the error is the gateway's own.
	answered bool
	// unknown is true for ErrOutcomeUnknown.
	unknown bool
}

func newCallError(ctx context.Context, err error, addr string, sent, change bool) *callError {
	e := &callError{error: api.FromStatus(err, addr), status: status.Convert(err), sent: sent}
	e.answered = len(e.status.Details()) > 0 || e.status.Code() == codes.Unimplemented
	// The gateway shares the deadline, and may report it while the change goes on.
	e.unknown = sent && change && (!e.answered || ctx.Err() != nil)
	if e.unknown && !e.answered && e.status.Code() == codes.Unavailable {
		e.error = block.Errorf(block.Unavailable,
			"no answer from %s: the connection broke after the request was sent, so its outcome is unknown", addr)
	}
	return e
}

// Unwrap returns the error that has the kind.
func (e *callError) Unwrap() error { return e.error }

// Is matches what is known about the call besides its kind.
func (e *callError) Is(target error) bool {
	switch target {
	case ErrOutcomeUnknown:
		return e.unknown
	case ErrUnknownMethod:
		return e.status.Code() == codes.Unimplemented && len(e.status.Details()) == 0
	case context.Canceled:
		return e.status.Code() == codes.Canceled
	case context.DeadlineExceeded:
		return e.status.Code() == codes.DeadlineExceeded
	}
	return false
}

// GRPCStatus returns the status of the call, for package status.
func (e *callError) GRPCStatus() *status.Status { return e.status }
