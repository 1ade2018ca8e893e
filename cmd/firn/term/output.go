// Package term holds what all firn commands share: input and output, exit codes, how flags are
// set from the environment and files, and calls of the admin API. It does not depend on the parts
// that serve volumes.
package term

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"text/tabwriter"
	"time"

	xterm "golang.org/x/term"

	"firn.io/firn/api"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// Console is where a command reads and writes.
type Console struct {
	In io.Reader
	// Out receives only results. Err receives everything else.
	Out, Err io.Writer
	// terminal reports whether Err is a terminal. Progress is shown only there.
	terminal bool
	// InTerminal reports whether somebody can answer a question.
	InTerminal bool
	// JSON selects JSON for results and errors.
	JSON bool
	// Search says where commands look for their cluster.
	Search locate.Search
	// questions receives questions instead of Err, if it is set.
	questions io.Writer
	// clients are those of [Remote.API].
	clients []io.Closer
}

// System returns a Console on the process's standard input, output and error.
func System() *Console {
	c := &Console{
		In: os.Stdin, Out: os.Stdout, Err: os.Stderr, Search: locate.OnMachine(),
		terminal:   xterm.IsTerminal(int(os.Stderr.Fd())),
		InTerminal: xterm.IsTerminal(int(os.Stdin.Fd())),
	}
	if c.InTerminal && !c.terminal { // nobody would see a question that only goes to a file
		c.questions = io.MultiWriter(os.Stderr, os.Stdin)
	}
	return c
}

// Guard keeps all that is written to Err from controlling a terminal. Print does the same for Out, which may also
// carry a disk image.
func (c *Console) Guard() { c.Err = Guarded(c.Err) }

// IsTerminal reports whether f is a terminal.
func IsTerminal(f *os.File) bool { return xterm.IsTerminal(int(f.Fd())) }

// Print writes v as JSON if --json was given. Otherwise it calls text.
func (c *Console) Print(v any, text func(w io.Writer)) error {
	if !c.JSON {
		out := bufio.NewWriter(c.Out) // a tabwriter writes each cell by itself
		w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
		text(Guarded(w))
		return errors.Join(w.Flush(), out.Flush())
	}
	return WriteJSON(c.Out, v)
}

// errorView is an error as --json writes it to standard error. Exit is the exit code, and Kind is the name of
// the error kind that it stands for.
type errorView struct {
	Error string `json:"error"`
	Kind  string `json:"kind"`
	Exit  int    `json:"exit"`
}

// shownError is an error that the user has already seen.
type shownError struct{ error }

// Unwrap keeps the kind, and with it the exit status.
func (e shownError) Unwrap() error { return e.error }

// Shown marks err as already shown by the command's output, so that Complain does not repeat it.
func Shown(err error) error { return shownError{err} }

// Complain prints the error that ended a command.
func (c *Console) Complain(err error) {
	var quiet shownError
	if errors.As(err, &quiet) {
		return
	}
	if !c.JSON {
		fmt.Fprintf(Guarded(c.Err), "firn: %v\n", err)
		return
	}
	// If standard error cannot be written, there is nowhere to report it.
	_ = WriteJSON(c.Err, errorView{err.Error(), block.KindOf(err).String(), api.ExitCode(err)})
}

// progressAfter is how long an operation may take before progress is shown.
const progressAfter = 2 * time.Second

// Waiting runs fn. On a terminal it shows what is being waited for.
func (c *Console) Waiting(ctx context.Context, what string, fn func(context.Context) error) error {
	if !c.terminal {
		return fn(ctx)
	}
	done := make(chan error, 1)
	start := time.Now()
	go func() { done <- fn(ctx) }()
	tick := time.NewTicker(500 * time.Millisecond)
	defer tick.Stop()
	shown := false
	for {
		select {
		case err := <-done:
			if shown {
				c.Progress("")
			}
			return err
		case <-tick.C:
			if passed := time.Since(start); passed >= progressAfter {
				shown = true
				c.Progress(fmt.Sprintf("%s, %d s so far", what, int(passed.Seconds())))
			}
		}
	}
}

// Progress shows a line of progress on a terminal, in place of the previous one. An empty line
// clears it.
func (c *Console) Progress(line string) {
	if c.terminal {
		fmt.Fprintf(Unguarded(c.Err), "\r%s\x1b[K", textfmt.OneLine(line))
	}
}

// Warn writes a warning to standard error, in place of the progress.
func (c *Console) Warn(text string) {
	c.Progress("")
	fmt.Fprintln(c.Err, "firn:", text)
}

// Notice shows a line that stays on a terminal, above the progress.
func (c *Console) Notice(line string) {
	if c.terminal {
		fmt.Fprintf(Unguarded(c.Err), "\r%s\x1b[K\n", textfmt.OneLine(line))
	}
}
