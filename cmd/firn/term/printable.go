package term

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"unicode/utf16"
	"unicode/utf8"

	"firn.io/firn/internal/textfmt"
)

// printableWriter is the net under all text that a command prints. It cannot tell foreign line ends
// from Firn's own, so foreign text is also made [textfmt.Printable] where it enters. A write must consist of
// whole characters.
type printableWriter struct{ to io.Writer }

// Write implements io.Writer.
func (g printableWriter) Write(p []byte) (int, error) {
	if _, err := g.to.Write(bytes.Map(textfmt.Harmless, p)); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Guarded returns a writer whose text cannot control a terminal.
func Guarded(w io.Writer) io.Writer { return printableWriter{Unguarded(w)} }

// Unguarded returns the writer behind one of [Guarded], for progress and for child processes.
func Unguarded(w io.Writer) io.Writer {
	if g, ok := w.(printableWriter); ok {
		return g.to
	}
	return w
}

// WriteJSON writes v as indented JSON. It escapes the controls that package json leaves in strings, which keeps
// their values.
func WriteJSON(w io.Writer, v any) error {
	text, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	out := make([]byte, 0, len(text)+1)
	for _, r := range string(text) {
		if textfmt.Harmless(r) == r {
			out = utf8.AppendRune(out, r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			out = fmt.Appendf(out, `\u%04x`, unit)
		}
	}
	_, err = w.Write(append(out, '\n'))
	return err
}
