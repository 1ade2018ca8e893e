package term

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"gopkg.in/yaml.v3"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/configfile"
)

// Annotations of flags.
const (
	// onlyFlag marks the flags given to FlagOnly.
	onlyFlag = "firn_only_flag"
	// notOurs holds the pattern given to IgnoreSetting.
	notOurs = "firn_not_ours"
)

func annotate(f *pflag.Flag, key, value string) {
	if f.Annotations == nil {
		f.Annotations = map[string][]string{}
	}
	f.Annotations[key] = []string{value}
}

// FlagOnly marks flags of cmd that Configure must not set. They must be given on the command line
// each time: a flag that confirms a loss of data must not take effect because it was left in the
// environment (O2).
func FlagOnly(cmd *cobra.Command, names ...string) {
	for _, name := range names {
		annotate(cmd.Flag(name), onlyFlag, "true")
	}
}

// IgnoreSetting makes Configure pass over the values that match pattern, for one flag of cmd. They are meant for
// another command's flag of the same name.
func IgnoreSetting(cmd *cobra.Command, name, pattern string) {
	annotate(cmd.Flag(name), notOurs, pattern)
}

func ignored(f *pflag.Flag, text string) bool {
	pattern := f.Annotations[notOurs]
	return pattern != nil && regexp.MustCompile(pattern[0]).MatchString(text)
}

// untyped handles a flag that counts only on the command line, if the environment or the file sets it. It
// returns a note that this has no effect. For --dry-run and the rules of what to keep it returns an error: whoever
// set them expects that data is spared, and a script that does not know of them expects the change.
func untyped(f *pflag.Flag, lookup func(string) (string, bool), path string,
	file map[string]yaml.Node) (string, error) {
	text, set := lookup(environmentName(f.Name))
	source := environmentName(f.Name)
	if v, ok := file[f.Name]; ok && !set {
		text, _ = configfile.Plain(&v) // what is no plain value turns nothing on
		source = path + ": " + f.Name
	}
	text, _ = configfile.EnvValue(text)
	switch on := slices.Contains([]string{"true", "t", "1", "on", "yes"}, strings.ToLower(text)); {
	case text == "", !on && f.Value.Type() == "bool":
		return "", nil
	case strings.HasPrefix(f.Name, "keep"):
		return "", block.Errorf(block.Invalid,
			"nothing was done: %s is set, but --%s counts only on the command line; write it there, or unset it",
			source, f.Name)
	case f.Name == "dry-run":
		return "", block.Errorf(block.Invalid,
			"nothing was done: %s is set, but --dry-run counts only on the command line; add --dry-run or --dry-run=false",
			source)
	}
	return fmt.Sprintf("%s has no effect: --%s counts only on the command line", source, f.Name), nil
}
