package term

import (
	"strings"

	"github.com/spf13/pflag"
)

// commaList is the value of a flag that takes a list separated by commas.
type commaList struct {
	text  *string
	given bool // the default has been replaced
}

// ListVar defines a flag whose value is a list separated by commas. If the flag is repeated, the lists add up
// (O2). Blanks around an element are dropped, and so are elements that are empty or already there.
func ListVar(f *pflag.FlagSet, text *string, name, value, usage string) {
	*text = value
	f.Var(&commaList{text: text}, name, usage)
}

// Set implements pflag.Value.
func (l *commaList) Set(text string) error {
	if !l.given {
		*l.text = ""
	}
	return l.Append(text)
}

// Append implements pflag.SliceValue.
func (l *commaList) Append(text string) error {
	*l.text, l.given = AddToList(*l.text, text), true
	return nil
}

// Replace implements pflag.SliceValue.
func (l *commaList) Replace(all []string) error {
	*l.text = ""
	return l.Append(strings.Join(all, ","))
}

// GetSlice implements pflag.SliceValue.
func (l *commaList) GetSlice() []string { return elements(*l.text) }

func (l *commaList) String() string { return *l.text }

// Type implements pflag.Value.
func (l *commaList) Type() string { return "strings" }

// AddToList returns the union of two lists that are separated by commas.
func AddToList(list, more string) string { return strings.Join(elements(list+","+more), ",") }

// elements splits a list at its commas, and returns each element once, without blanks.
func elements(list string) (all []string) {
	seen := map[string]bool{"": true}
	for part := range strings.SplitSeq(list, ",") {
		if part = strings.TrimSpace(part); !seen[part] {
			seen[part], all = true, append(all, part)
		}
	}
	return all
}
