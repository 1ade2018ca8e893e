package lint

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
)

// TestMutantsApply checks that every patch in test/mutants still fits the source. Running the
// mutants would show it, too, but takes long and is done rarely.
func TestMutantsApply(t *testing.T) {
	dir, err := root()
	if err != nil {
		t.Fatal(err)
	}
	patches, err := filepath.Glob(filepath.Join(dir, "test", "mutants", "*.patch"))
	if err != nil || len(patches) == 0 {
		t.Fatalf("%d mutants: %v", len(patches), err)
	}
	for _, p := range patches {
		patch, err := os.ReadFile(p)
		if err != nil {
			t.Fatal(err)
		}
		if err := checkPatch(os.DirFS(dir), string(patch)); err != nil {
			t.Errorf("%s does not apply; make it again from the current source: %v", filepath.Base(p), err)
		}
	}
}

var hunkHeader = regexp.MustCompile(`^@@ -(\d+)(?:,(\d+))? \+\d+(?:,(\d+))? @@`)

// checkPatch does what `git apply --check` does for changes to existing files: a hunk may have moved, but its
// lines must match exactly.
func checkPatch(tree fs.FS, patch string) error {
	files := strings.Split("\n"+strings.TrimSuffix(patch, "\n"), "\n--- a/")[1:]
	if len(files) == 0 {
		return errors.New("it changes no file")
	}
	for _, changes := range files {
		lines := strings.Split(changes, "\n")
		source, err := fs.ReadFile(tree, lines[0])
		if err != nil {
			return err
		}
		text := "\n" + string(source)
		for i, line := range lines {
			if header := hunkHeader.FindStringSubmatch(line); header != nil {
				if text, err = applyHunk(text, header, lines[i+1:]); err != nil {
					return fmt.Errorf("%s:%s: %w", lines[0], header[1], err)
				}
			}
		}
		if text[1:] == string(source) {
			return fmt.Errorf("it changes nothing in %s", lines[0])
		}
	}
	return nil
}

// applyHunk applies the hunk at the start of lines. text begins with a newline, so that only whole lines match.
func applyHunk(text string, header, lines []string) (string, error) {
	oldLeft, _ := strconv.Atoi(cmp.Or(header[2], "1"))
	newLeft, _ := strconv.Atoi(cmp.Or(header[3], "1"))
	before, after, atEnd := "\n", "\n", false
	for ; len(lines) > 0 && (oldLeft > 0 || newLeft > 0); lines = lines[1:] {
		line := cmp.Or(lines[0], " ")
		if line[0] != '+' {
			before, oldLeft = before+line[1:]+"\n", oldLeft-1
		}
		if line[0] != '-' {
			after, newLeft = after+line[1:]+"\n", newLeft-1
		}
		atEnd = line[0] != ' ' // git ties a hunk without trailing context to the end of the file
	}
	if oldLeft != 0 || newLeft != 0 {
		return "", errors.New("the hunk is not as long as its header says")
	}
	if !strings.Contains(text, before) || atEnd && !strings.HasSuffix(text, before) ||
		header[1] == "1" && !strings.HasPrefix(text, before) {
		return "", errors.New("the lines of the hunk are not there")
	}
	return strings.Replace(text, before, after, 1), nil
}

func TestCheckPatch(t *testing.T) {
	const patch = "Breaks: b\n\n--- a/f\n+++ b/f\n@@ -2,3 +2,3 @@\n a\n-b\n+B\n c\n"
	for name, c := range map[string]struct {
		source, patch string
		applies       bool
	}{
		"moved":          {"x\ny\nz\na\nb\nc\n", patch, true},
		"other context":  {"x\na\nb\nd\n", patch, false},
		"part of a line": {"x\nxa\nb\nc\n", patch, false},
		"cut short":      {"x\na\nb\nc\n", strings.TrimSuffix(patch, " c\n"), false},
		"missing file":   {"x\na\nb\nc\n", strings.ReplaceAll(patch, "/f", "/g"), false},
		"empty":          {"x\n", "", false},
	} {
		if err := checkPatch(fstest.MapFS{"f": {Data: []byte(c.source)}}, c.patch); (err == nil) != c.applies {
			t.Errorf("%s: %v", name, err)
		}
	}
}
