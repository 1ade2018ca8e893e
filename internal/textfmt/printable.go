package textfmt

import (
	"strings"
	"unicode"
	"unicode/utf8"
)

// Printable returns text with its unprintable characters replaced, so that it cannot control a
// terminal.
func Printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return unicode.ReplacementChar
	}, text)
}

// IsControl reports whether r can control a terminal, break a line, or change the direction of text.
func IsControl(r rune) bool {
	if r < utf8.RuneSelf {
		return r < ' ' || r == 0x7f
	}
	return unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
}

// Harmless keeps the line ends and tabs that lay out Firn's own output, and replaces all other controls.
func Harmless(r rune) rune {
	if r != '\n' && r != '\t' && IsControl(r) {
		return unicode.ReplacementChar
	}
	return r
}

// OneLine makes text fit for one cell of a table.
func OneLine(text string) string {
	return strings.Map(Harmless, lineJoiner.Replace(text))
}

var lineJoiner = strings.NewReplacer("\n", "; ", "\t", " ")
