package term

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	xterm "golang.org/x/term"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// Screen is a full-screen terminal display, for a command whose output refreshes. Keys are read without
// waiting for Enter, and are not echoed. Ctrl-C still interrupts the process.
type Screen struct {
	in, out *os.File
	before  *unix.Termios
}

// OpenScreen takes over the terminal until Close. It returns nil unless both input and output are terminals.
func OpenScreen(input io.Reader, output io.Writer) (*Screen, error) {
	in, _ := input.(*os.File)
	out, _ := output.(*os.File)
	if in == nil || out == nil || !xterm.IsTerminal(int(in.Fd())) || !xterm.IsTerminal(int(out.Fd())) {
		return nil, nil
	}
	before, err := unix.IoctlGetTermios(int(in.Fd()), unix.TCGETS)
	if err != nil {
		return nil, block.Wrap(block.Internal, err, "read the terminal's settings")
	}
	keys := *before
	keys.Lflag &^= unix.ICANON | unix.ECHO
	keys.Cc[unix.VMIN], keys.Cc[unix.VTIME] = 1, 0
	if err := unix.IoctlSetTermios(int(in.Fd()), unix.TCSETS, &keys); err != nil {
		return nil, block.Wrap(block.Internal, err, "change the terminal's settings")
	}
	fmt.Fprint(out, "\x1b[?1049h\x1b[?25l") // the alternate screen, without a cursor
	return &Screen{in, out, before}, nil
}

// Close restores the terminal to its earlier state.
func (s *Screen) Close() {
	fmt.Fprint(s.out, "\x1b[?25h\x1b[?1049l")
	_ = unix.IoctlSetTermios(int(s.in.Fd()), unix.TCSETSF, s.before) // fails only if the terminal is gone
}

// Size returns the terminal's size in characters.
func (s *Screen) Size() (columns, rows int) {
	columns, rows, _ = xterm.GetSize(int(s.out.Fd())) // serial lines report 0 x 0
	return cmp.Or(columns, 80), cmp.Or(rows, 24)
}

// Show replaces what the screen shows. Lines that do not fit are cut off.
func (s *Screen) Show(text string) {
	columns, rows := s.Size()
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	var b strings.Builder
	b.WriteString("\x1b[H")
	for i, line := range lines[:min(len(lines), rows)] {
		if i > 0 {
			b.WriteString("\r\n")
		}
		b.WriteString(textfmt.Cut(textfmt.Printable(line), columns))
		b.WriteString("\x1b[K")
	}
	b.WriteString("\x1b[J")
	fmt.Fprint(s.out, b.String())
}

// keyPoll is how often Key checks whether its context has ended.
const keyPoll = 100 * time.Millisecond

// Key returns the next key that is pressed within wait. It returns 0 if there was none, and an error if ctx
// has ended or the terminal is gone.
func (s *Screen) Key(ctx context.Context, wait time.Duration) (byte, error) {
	for until := time.Now().Add(wait); ctx.Err() == nil; {
		left := min(time.Until(until), keyPoll)
		if left <= 0 {
			return 0, nil
		}
		ready := []unix.PollFd{{Fd: int32(s.in.Fd()), Events: unix.POLLIN}}
		if n, err := unix.Poll(ready, int(left/time.Millisecond)+1); n == 0 || err == unix.EINTR {
			continue
		}
		var key [1]byte
		if _, err := s.in.Read(key[:]); err != nil {
			return 0, block.Wrap(block.Canceled, err, "the terminal is gone")
		}
		return key[0], nil
	}
	return 0, block.Wrap(block.Canceled, ctx.Err(), "interrupted")
}
