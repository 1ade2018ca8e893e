package daemon

import (
	"context"
	"strings"
	"syscall"
)

// Terminated reports whether SIGTERM, as opposed to Ctrl-C, has ended a context of signal.NotifyContext. That
// function names the signal only in the text of the cause.
func Terminated(ctx context.Context) bool {
	cause := context.Cause(ctx)
	return cause != nil && strings.HasPrefix(cause.Error(), syscall.SIGTERM.String())
}
