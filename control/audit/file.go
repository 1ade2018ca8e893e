package audit

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// A file that has reached maxFileBytes becomes FILE.1, which becomes FILE.2, and so on up to keptFiles.
const maxFileBytes, keptFiles = 64 << 20, 9

// encode returns one line of JSON.
func encode(v any) []byte {
	var line bytes.Buffer
	e := json.NewEncoder(&line)
	e.SetEscapeHTML(false)
	_ = e.Encode(v) // no type here can fail
	return line.Bytes()
}

// streamWriter writes each line by itself, since the server's other messages go to the same stream.
func streamWriter(w io.Writer) writeFunc {
	return func(_ context.Context, batch []Entry) error {
		for _, e := range batch {
			if _, err := w.Write(encode(e)); err != nil {
				return err
			}
		}
		return nil
	}
}

// lineFile appends to a file. It opens it for each batch, so other programs may rename or truncate it at any time.
type lineFile struct {
	log      *slog.Logger
	path     string
	maxBytes int64
	failing  bool
}

func newFile(path string, log *slog.Logger) (*lineFile, error) {
	f := &lineFile{log: log, path: path, maxBytes: maxFileBytes}
	file, _, err := f.open()
	if errors.Is(err, syscall.ENOSPC) { // no reason to keep volumes from their clients
		return f, nil
	}
	if err == nil {
		f.path, err = filepath.EvalSymlinks(path) // rotation must not rename a link
		err = cmp.Or(err, file.Close())
	}
	if err != nil {
		return nil, block.Errorf(block.Invalid,
			"--audit-file %s: %v; name a file that this user may write to, or - for standard error",
			textfmt.Quote(path), cmp.Or(errors.Unwrap(err), err))
	}
	return f, nil
}

func (f *lineFile) open() (file *os.File, size int64, err error) {
	if found, err := os.Stat(f.path); err == nil && !found.Mode().IsRegular() {
		return nil, 0, errors.New("it is not a regular file")
	}
	if file, err = os.OpenFile(f.path, os.O_RDWR|os.O_APPEND|os.O_CREATE, 0o600); err != nil {
		return nil, 0, err
	}
	if size, err = file.Seek(0, io.SeekEnd); err != nil {
		return nil, 0, errors.Join(err, file.Close())
	}
	return file, size, nil
}

func (f *lineFile) write(_ context.Context, batch []Entry) error {
	if len(batch) == 0 {
		return nil
	}
	notRotated := f.rotate() // the file then goes on growing
	err := f.append(batch)
	trouble := cmp.Or(err, notRotated)
	if trouble != nil && !f.failing {
		f.log.Warn("cannot write or rotate the audit file; trying again", "err", trouble)
	}
	f.failing = trouble != nil
	return err
}

func (f *lineFile) append(batch []Entry) error {
	file, size, err := f.open()
	if err != nil {
		return err
	}
	defer file.Close()
	var lines []byte
	var last [1]byte
	if n, _ := file.ReadAt(last[:], max(0, size-1)); n == 1 && last[0] != '\n' { // a crash has cut a line
		lines = append(lines, '\n')
	}
	for _, e := range batch {
		lines = append(lines, encode(e)...)
	}
	if _, err = file.Write(lines); err == nil {
		err = file.Sync()
	}
	if err != nil {
		_ = file.Truncate(size) // at worst, some lines appear twice
	}
	return err
}

// rotate moves a full file away. It shifts older ones only up to the first gap, so that repeating a rotation that has
// failed deletes no more of them.
func (f *lineFile) rotate() error {
	if found, err := os.Stat(f.path); err != nil || !found.Mode().IsRegular() || found.Size() < f.maxBytes {
		return nil
	}
	names := []string{f.path}
	for i := 1; i <= keptFiles; i++ {
		names = append(names, fmt.Sprint(f.path, ".", i))
		if _, err := os.Lstat(names[i]); errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	for i := len(names) - 1; i > 0; i-- {
		if err := os.Rename(names[i-1], names[i]); err != nil {
			return err
		}
	}
	return nil
}
