package configfile

import (
	"encoding/csv"
	"os"
	"strings"
	"unicode"
)

// EnvValue returns a value without what env files leave around it: blanks, Windows line endings, and a pair
// of quotes. It reports whether there were quotes.
func EnvValue(text string) (value string, quoted bool) {
	value, quoted = unquote(TrimBlanks(strings.TrimRight(text, "\r\n")))
	return TrimBlanks(value), quoted
}

// TrimBlanks takes the blanks off a value, unless they belong to the name of a file or folder that exists:
// data may be in it.
func TrimBlanks(text string) string {
	trimmed := strings.TrimFunc(text, blank)
	if trimmed != text && trimmed != "" {
		if _, err := os.Lstat(strings.TrimPrefix(text, "file://")); err == nil {
			return text
		}
	}
	return trimmed
}

// blank reports whether r is white space, or one of the invisible characters that editors and web pages add.
func blank(r rune) bool { return unicode.IsSpace(r) || r == '\ufeff' || r == '\u200b' }

// unquote removes one pair of quotes that encloses the whole text, and reports whether there was one.
func unquote(text string) (inner string, quoted bool) {
	if len(text) < 2 || text[0] != '"' && text[0] != '\'' || text[len(text)-1] != text[0] {
		return text, false
	}
	inner = text[1 : len(text)-1]
	if strings.IndexByte(inner, text[0]) >= 0 {
		return text, false // several values in quotes
	}
	return inner, true
}

// SplitList splits the values of a repeatable flag at commas. A comma inside double quotes is part of its
// value. If the first value is an absolute path or has the form NAME=..., a comma separates values only if
// the next one has the same form. quoted means that the whole text was in quotes: then only values of these
// two forms are split.
func SplitList(text string, quoted bool) ([]string, error) {
	if strings.Contains(text, `"`) {
		values := csv.NewReader(strings.NewReader(text))
		values.LazyQuotes, values.TrimLeadingSpace = true, true
		return values.Read()
	}
	begins := func(string) bool { return !quoted }
	if first, _, _ := strings.Cut(text, ","); strings.HasPrefix(first, "/") {
		begins = func(part string) bool { return strings.HasPrefix(part, "/") }
	} else if strings.Contains(first, "=") {
		begins = func(part string) bool { return strings.Contains(part, "=") }
	}
	var all []string
	for part := range strings.SplitSeq(text, ",") {
		if value := strings.TrimLeft(part, " \t"); len(all) == 0 || begins(value) {
			all = append(all, value)
		} else {
			all[len(all)-1] += "," + part
		}
	}
	return all, nil
}
