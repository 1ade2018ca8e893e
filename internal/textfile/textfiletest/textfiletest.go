// Package textfiletest writes text files as editors save them.
package textfiletest

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf16"
)

// Mark is the byte order mark.
const Mark = "\ufeff"

// Wide returns text in UTF-16 with a byte order mark.
func Wide(order binary.AppendByteOrder, text string) string {
	var out []byte
	for _, u := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, u)
	}
	return string(out)
}

// Windows ends the lines of text with CRLF.
func Windows(text string) string { return strings.ReplaceAll(text, "\n", "\r\n") }

// SavedAs returns text in the encodings in which editors save it, above all on Windows.
func SavedAs(text string) map[string]string {
	return map[string]string{
		"as it is": text, "byte order mark": Mark + text, "CRLF": Windows(text), "mark and CRLF": Mark + Windows(text),
		"UTF-16":                               Wide(binary.LittleEndian, Mark+Windows(text)),
		"UTF-16, big end first":                Wide(binary.BigEndian, Mark+text),
		"UTF-16 without a mark":                Wide(binary.LittleEndian, text),
		"UTF-16 without a mark, big end first": Wide(binary.BigEndian, text),
	}
}

// Written returns the path of a new file that holds text. Its name has characters that trouble parsers.
func Written(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "my file=1,2")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
