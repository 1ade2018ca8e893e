package term

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	xterm "golang.org/x/term"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
)

// maxAnswerLength is the longest line that a terminal delivers.
const maxAnswerLength = 4096

// ReadLine reads one line. It stops waiting when ctx ends, so that Ctrl-C ends the question.
func ReadLine(ctx context.Context, in io.Reader) (string, error) {
	if file, ok := in.(*os.File); ok {
		for ctx.Err() == nil {
			ready := []unix.PollFd{{Fd: int32(file.Fd()), Events: unix.POLLIN}}
			if n, err := unix.Poll(ready, int(keyPoll/time.Millisecond)); n != 0 && err != unix.EINTR {
				break
			}
		}
	}
	if err := ctx.Err(); err != nil {
		return "", err
	}
	line, err := bufio.NewReader(io.LimitReader(in, maxAnswerLength)).ReadString('\n')
	return strings.TrimSpace(line), err
}

// maxSecretFile bounds the size of a file with a secret.
const maxSecretFile = 4096

// ReadSecret returns a secret without its line ending. It comes from the file at path, if that is not empty. If
// typed is set, it is asked for on out, and not shown. Otherwise it comes from in.
func ReadSecret(path string, in io.Reader, out io.Writer, typed bool, prompt string) (string, error) {
	var text []byte
	var err error
	switch {
	case path != "":
		var file *os.File
		if file, err = os.Open(path); err == nil {
			defer file.Close()
			text, err = io.ReadAll(io.LimitReader(file, maxSecretFile+1))
		}
	case typed:
		fmt.Fprint(out, prompt+" (not shown): ")
		text, err = xterm.ReadPassword(int(os.Stdin.Fd()))
		fmt.Fprintln(out)
	default:
		text, err = io.ReadAll(io.LimitReader(in, maxSecretFile+1))
	}
	if err != nil {
		return "", block.Wrap(block.Invalid, err, "read the secret")
	}
	return string(bytes.TrimRight(textfile.Decode(text), "\r\n")), nil
}
