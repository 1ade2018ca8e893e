package image

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// filledBlock is a source of one block that repeats a byte.
type filledBlock struct {
	fill   byte
	onLoad func()
}

func (filledBlock) Size() int64  { return block.Size }
func (filledBlock) Close() error { return nil }

func (filledBlock) Next(_ context.Context, off int64) (from, to int64, err error) {
	return off, block.Size, nil
}

func (s filledBlock) Load(_ context.Context, p []byte, _ int64) error {
	s.onLoad()
	copy(p, bytes.Repeat([]byte{s.fill}, len(p)))
	return nil
}

func TestRunningRestoreCannotBeResumed(t *testing.T) {
	path, r := filepath.Join(t.TempDir(), "disk.raw"), Remote{Reporter: progress.Discard}
	var second error
	_, first := ToFile(t.Context(), r, filledBlock{1, sync.OnceFunc(func() {
		_, second = ToFile(t.Context(), r, filledBlock{2, func() {}}, path, true)
	})}, path, false)
	if first != nil || !errors.Is(second, block.Busy) {
		t.Errorf("the first restore: %v; the second: %v", first, second)
	}
	if p, err := os.ReadFile(path); !bytes.Equal(p, bytes.Repeat([]byte{1}, block.Size)) {
		t.Error("the image is not that of the first restore:", err)
	}
}
