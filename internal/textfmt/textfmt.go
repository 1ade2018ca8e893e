// Package textfmt formats words for messages, and keeps foreign text from controlling a shell or a terminal.
package textfmt

import (
	"path/filepath"
	"strings"
)

// Plural returns word if n is 1, and otherwise its plural, such as "nodes".
func Plural(n int, word string) string {
	if n == 1 {
		return word
	}
	return word + "s"
}

// OrDash returns s, or "-" if s is empty.
func OrDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

// Quote quotes word as one argument for a shell.
func Quote(word string) string {
	plain := func(r rune) bool {
		return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' ||
			strings.ContainsRune("_@%+=:,./-", r)
	}
	if word != "" && !strings.ContainsFunc(word, func(r rune) bool { return !plain(r) }) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}

// QuotePath makes a path absolute and quotes it for a shell, so that it works from any folder.
func QuotePath(path string) string {
	if full, err := filepath.Abs(path); err == nil {
		path = full
	}
	return Quote(path)
}

// Element quotes value as one element of a comma-separated flag.
func Element(value string) string {
	if !strings.ContainsAny(value, ",\"") {
		return value
	}
	return `"` + strings.ReplaceAll(value, `"`, `""`) + `"`
}

// OnOff returns "on" or "off", which is how boolean settings are written.
func OnOff(b bool) string {
	if b {
		return "on"
	}
	return "off"
}

// Cut shortens text to at most columns characters. Shortened text ends with an ellipsis.
func Cut(text string, columns int) string {
	if r := []rune(text); len(r) > columns {
		return string(r[:max(0, columns-1)]) + "…"
	}
	return text
}
