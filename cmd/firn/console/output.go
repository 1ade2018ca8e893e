// Package console holds what all firn commands share: input and output, exit codes, how flags are
// set from the environment and files, and calls of the admin API. It does not depend on the parts
// that serve volumes.
package console

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"
	"time"

	"golang.org/x/term"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/internal/block"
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
	// questions receives questions instead of Err, if it is set.
	questions io.Writer
}

// System returns a Console on the process's standard input, output and error.
func System() *Console {
	c := &Console{
		In: os.Stdin, Out: os.Stdout, Err: os.Stderr,
		terminal:   term.IsTerminal(int(os.Stderr.Fd())),
		InTerminal: term.IsTerminal(int(os.Stdin.Fd())),
	}
	if c.InTerminal && !c.terminal { // nobody would see a question that only goes to a file
		c.questions = io.MultiWriter(os.Stderr, os.Stdin)
	}
	return c
}

// IsTerminal reports whether f is a terminal.
func IsTerminal(f *os.File) bool { return term.IsTerminal(int(f.Fd())) }

// Print writes v as JSON if --json was given. Otherwise it calls text.
func (c *Console) Print(v any, text func(w io.Writer)) error {
	if !c.JSON {
		out := bufio.NewWriter(c.Out) // a tabwriter writes each cell by itself
		w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
		text(guarded{w})
		return errors.Join(w.Flush(), out.Flush())
	}
	return writeJSON(c.Out, v)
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
		fmt.Fprintf(guarded{c.Err}, "firn: %v\n", err)
		return
	}
	// If standard error cannot be written, there is nowhere to report it.
	_ = writeJSON(c.Err, errorView{err.Error(), block.KindOf(err).String(), ExitCode(err)})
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
		fmt.Fprintf(Unguarded(c.Err), "\r%s\x1b[K", oneLine(line))
	}
}

// Left estimates the remaining time of a task from the elapsed time (passed), the amount of work completed (done)
// and the total amount of work (all).
func Left(passed time.Duration, done, all int64) time.Duration {
	if done <= 0 {
		return 0
	}
	return time.Duration(float64(passed) / float64(done) * float64(max(0, all-done))).Round(time.Second)
}

// Notice shows a line that stays on a terminal, above the progress.
func (c *Console) Notice(line string) {
	if c.terminal {
		fmt.Fprintf(Unguarded(c.Err), "\r%s\x1b[K\n", oneLine(line))
	}
}

// Plural returns word if n is 1, and otherwise its plural, such as "nodes".
func Plural(n int, word string) string {
	if n == 1 {
		return word
	}
	return word + "s"
}

// Verdict summarizes a cluster's health, given its numbers of errors and warnings.
func Verdict(errors, warnings int) string {
	switch {
	case errors > 0:
		return fmt.Sprintf("not healthy: %d %s, %d %s",
			errors, Plural(errors, "error"), warnings, Plural(warnings, "warning"))
	case warnings > 0:
		return fmt.Sprintf("healthy, with %d %s", warnings, Plural(warnings, "warning"))
	}
	return "healthy"
}

// RoomForNewData says how much new data the nodes have room for. It is empty if that is unknown.
func RoomForNewData(nodes []*clusterpb.Node) string {
	var texts []string
	for _, f := range clusterpb.FreeByReplicas(nodes) {
		texts = append(texts, fmt.Sprintf("%s with %d %s", FormatSize(f.Bytes), f.Replicas,
			Plural(f.Replicas, "replica")))
	}
	if len(texts) == 0 {
		return ""
	}
	return "room for new data: " + strings.Join(texts, ", or ")
}

// OrDash returns s, or "-" if s is empty.
func OrDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

// Quote quotes word as one argument for a shell.
func Quote(word string) string {
	plain := func(r rune) bool {
		return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' ||
			strings.ContainsRune("_@%+=:,./-", r)
	}
	if word != "" && !strings.ContainsFunc(word, func(r rune) bool { return !plain(r) }) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}

// Element quotes value as one element of a comma-separated flag.
func Element(value string) string {
	if !strings.ContainsAny(value, ",\"") {
		return value
	}
	return `"` + strings.ReplaceAll(value, `"`, `""`) + `"`
}

// OnOff returns "on" or "off", which is how boolean settings are written.
func OnOff(b bool) string {
	if b {
		return "on"
	}
	return "off"
}
