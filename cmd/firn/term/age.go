package term

import (
	"strings"

	"github.com/spf13/pflag"

	"firn.io/firn/internal/units"
)

// ageValue is the value of a flag that takes an Age. It remembers how that was written.
type ageValue struct {
	pflag.Value
	written string
}

// takesAge reports whether f is an Age, or a string that the help calls TIME.
func takesAge(f *pflag.Flag) bool {
	_, age := f.Value.(interface{ Age() units.Age })
	name, _ := pflag.UnquoteUsage(f)
	return age || name == "TIME" && f.Value.Type() == "string"
}

// Set implements pflag.Value.
func (a *ageValue) Set(text string) error {
	a.written = strings.TrimSpace(text)
	return a.Value.Set(text)
}

// minutesNote says what the value of f means, if it could be read as months.
func minutesNote(f *pflag.Flag) string {
	if a, ok := f.Value.(*ageValue); ok {
		return units.NotMonths("--"+f.Name+" ", a.written)
	}
	return ""
}
