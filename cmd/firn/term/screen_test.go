package term

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// terminal opens a pseudoterminal and returns both of its ends: the user's, and the program's.
func terminal(t *testing.T) (user, program *os.File) {
	t.Helper()
	open := func(name string) *os.File {
		f, err := os.OpenFile(name, os.O_RDWR|unix.O_NOCTTY, 0)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })
		return f
	}
	user = open("/dev/ptmx")
	if err := unix.IoctlSetPointerInt(int(user.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number, err := unix.IoctlGetInt(int(user.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	return user, open(fmt.Sprintf("/dev/pts/%d", number))
}

// TestScreen checks that a screen fits the terminal, cannot be controlled by what it shows, reads
// keys at once, and leaves the terminal as it was.
func TestScreen(t *testing.T) {
	t.Parallel()
	user, program := terminal(t)
	if err := unix.IoctlSetWinsize(int(user.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 3, Col: 10}); err != nil {
		t.Fatal(err)
	}
	settings := func() unix.Termios {
		s, err := unix.IoctlGetTermios(int(program.Fd()), unix.TCGETS)
		if err != nil {
			t.Fatal(err)
		}
		return *s
	}
	before := settings()
	s, err := OpenScreen(program, program)
	if err != nil || s == nil {
		t.Fatal(s, err)
	}
	s.Show("one\ntwo\x1b[31m\nthree is too long\nfour\n")
	if _, err := user.Write([]byte("q")); err != nil {
		t.Fatal(err)
	}
	if key, err := s.Key(t.Context(), time.Minute); key != 'q' || err != nil {
		t.Errorf("key %q, %v", key, err)
	}
	if key, err := s.Key(t.Context(), time.Millisecond); key != 0 || err != nil {
		t.Errorf("key %q, %v; none was pressed", key, err)
	}
	ended, end := context.WithCancel(t.Context())
	end()
	if _, err := s.Key(ended, time.Minute); err == nil {
		t.Error("Key goes on after an interrupt")
	}
	s.Close()
	if after := settings(); after != before {
		t.Errorf("the terminal had %+v, and now has %+v", before, after)
	}
	var seen []byte
	for part := make([]byte, 4096); !bytes.HasSuffix(seen, []byte("\x1b[?1049l")); { // a read may return a part
		n, err := user.Read(part)
		if err != nil {
			t.Fatalf("%v after %q", err, seen)
		}
		seen = append(seen, part[:n]...)
	}
	want := "\x1b[?1049h\x1b[?25l\x1b[Hone\x1b[K\r\ntwo\ufffd[31m\x1b[K\r\nthree is …\x1b[K\x1b[J\x1b[?25h\x1b[?1049l"
	if got := strings.ReplaceAll(string(seen), "\r\r\n", "\r\n"); got != want {
		t.Errorf("the user saw %q, want %q", got, want)
	}
}

func TestNoScreenWithoutTerminal(t *testing.T) {
	t.Parallel()
	_, program := terminal(t)
	for in, out := range map[io.Reader]io.Writer{strings.NewReader(""): program, program: io.Discard} {
		if s, err := OpenScreen(in, out); s != nil || err != nil {
			t.Errorf("%v, %v", s, err)
		}
	}
}
