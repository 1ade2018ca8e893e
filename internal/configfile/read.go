package configfile

import (
	"fmt"
	"slices"
	"sort"
	"strings"

	"gopkg.in/yaml.v3"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
	"firn.io/firn/internal/textfmt"
)

// MaxQuoted limits the characters of an error that quotes from a file.
const MaxQuoted = 400

// Read returns the values in the file at path, or none if path is empty. known has all flags, and says for
// each whether it is a setting.
func Read(path string, known map[string]bool) (map[string]yaml.Node, error) {
	if path == "" {
		return nil, nil
	}
	text, err := textfile.Read(path)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "configuration")
	}
	file, err := Parse(text)
	if err != nil {
		return nil, block.Errorf(block.Invalid, "configuration %s%s: %s", path, OddSpace(text),
			textfmt.Cut(textfmt.OneLine(err.Error()), MaxQuoted))
	}
	if err := checkKeys(file, known); err != nil {
		return nil, block.Wrap(block.Invalid, err, "configuration %s", path)
	}
	return file, nil
}

// maxUnknownKeys is how many unknown keys an error names.
const maxUnknownKeys = 5

// checkKeys returns an error for keys that are not settings.
func checkKeys(file map[string]yaml.Node, known map[string]bool) error {
	var unknown []string
	for key := range file {
		setting, flag := known[key]
		if setting || flag && slices.Contains(toleratedKeys, key) {
			continue
		}
		meant := strings.ReplaceAll(strings.ToLower(strings.TrimLeft(key, "-")), "_", "-")
		if key = textfmt.Cut(textfmt.OneLine(key), 80); flag {
			key += " (it counts only on the command line)"
		} else if known[meant] {
			key += fmt.Sprintf(" (%s may be meant)", meant)
		}
		unknown = append(unknown, key)
	}
	if len(unknown) == 0 {
		return nil
	}
	sort.Strings(unknown)
	if more := len(unknown) - maxUnknownKeys; more > 0 {
		unknown = append(unknown[:maxUnknownKeys], fmt.Sprintf("and %d more", more))
	}
	return fmt.Errorf("unknown key %s; keys are the names of flags", strings.Join(unknown, ", "))
}

// toleratedKeys were settings in earlier releases, so a file that servers read may have them. They have no
// effect.
var toleratedKeys = []string{"dry-run", "expendable", "force", "undo"}

// PlainURLs returns args, with the URLs of object stores among them cleaned like values from the environment.
// Services and cron jobs pass them on from env files.
func PlainURLs(args []string) []string {
	out := append([]string{}, args...)
	for i, arg := range out {
		if value, _ := EnvValue(arg); strings.HasPrefix(value, "file://") || strings.HasPrefix(value, "s3://") {
			out[i] = value
		}
	}
	return out
}
