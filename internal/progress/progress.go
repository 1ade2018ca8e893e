// Package progress lets long work report to a terminal that it does not know.
package progress

import (
	"context"
	"time"
)

// Left estimates the remaining time of a task from the elapsed time (passed), the amount of work completed (done)
// and the total amount of work (all).
func Left(passed time.Duration, done, all int64) time.Duration {
	if done <= 0 {
		return 0
	}
	return time.Duration(float64(passed) / float64(done) * float64(max(0, all-done))).Round(time.Second)
}

// Reporter shows how long work is going, to whoever waits for it.
type Reporter interface {
	// Progress shows line in place of the previous one. An empty line clears it.
	Progress(line string)
	// Notice shows a line that stays.
	Notice(line string)
	// Warn tells of something that does not end the work. Unlike a notice, it also reaches logs and scripts.
	Warn(text string)
	// Waiting runs fn, and shows what is being waited for if that takes long.
	Waiting(ctx context.Context, what string, fn func(context.Context) error) error
}

// Discard is a Reporter that shows nothing.
var Discard Reporter = discard{}

type discard struct{}

func (discard) Progress(string) {}
func (discard) Notice(string)   {}
func (discard) Warn(string)     {}

func (discard) Waiting(ctx context.Context, _ string, fn func(context.Context) error) error {
	return fn(ctx)
}
