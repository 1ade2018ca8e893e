package textfile

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile/textfiletest"
)

func TestReadText(t *testing.T) {
	t.Parallel()
	for how, saved := range textfiletest.SavedAs("data: /Müller 1\n") {
		got, err := Read(textfiletest.Written(t, saved))
		if err != nil || strings.ReplaceAll(string(got), "\r", "") != "data: /Müller 1\n" {
			t.Errorf("%s: %q, %v", how, got, err)
		}
	}
	path := textfiletest.Written(t, "a: b\ndata: /M\xfcller\n")
	if _, err := Read(path); !errors.Is(err, block.Invalid) ||
		!strings.Contains(err.Error(), path+": line 2 is not UTF-8") {
		t.Errorf("a code page: %v", err)
	}
	if _, err := Read("/dev/zero"); !errors.Is(err, block.Invalid) ||
		!strings.Contains(err.Error(), "larger than 4M") {
		t.Errorf("no end: %v", err)
	}
}
