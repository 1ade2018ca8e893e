package console

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"sort"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"gopkg.in/yaml.v3"

	"firn.io/firn/internal/block"
)

// onlyFlag marks the flags given to FlagOnly.
const onlyFlag = "firn_only_flag"

// FlagOnly marks flags of cmd that Configure must not set. They must be given on the command line
// each time: a flag that confirms a loss of data must not take effect because it was left in the
// environment.
func FlagOnly(cmd *cobra.Command, names ...string) {
	for _, name := range names {
		f := cmd.Flags().Lookup(name)
		f.Annotations = map[string][]string{onlyFlag: {"true"}}
	}
}

func environmentName(flag string) string {
	return "FIRN_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// Configure sets the flags that the command line left out: from the environment (FIRN_NBD for
// --nbd), otherwise from the file of --config, whose keys are flag names. One file may serve
// several commands, so a key may be a flag of any command.
func Configure(cmd *cobra.Command, lookup func(string) (string, bool)) error {
	path, _ := cmd.Flags().GetString("config")
	if path == "" {
		path, _ = lookup("FIRN_CONFIG")
		path, _ = unquote(path)
	}
	var file map[string]yaml.Node
	if path != "" {
		text, err := ReadText(path)
		if err != nil {
			return block.Wrap(block.Invalid, err, "configuration")
		}
		if file, err = parseConfig(text); err != nil {
			return block.Wrap(block.Invalid, err, "configuration %s%s", path, oddSpace(text))
		}
		known := map[string]bool{}
		collectFlags(cmd.Root(), known)
		if err := checkKeys(file, known); err != nil {
			return block.Wrap(block.Invalid, err, "configuration %s", path)
		}
	}
	var failed error
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if v, ok := file[f.Name]; ok && f.Changed {
			tellOverruled(cmd, path, f, &v)
		}
		if failed != nil || f.Changed || f.Annotations[onlyFlag] != nil || f.Name == "config" || f.Name == "help" {
			return
		}
		if text, ok := lookup(environmentName(f.Name)); ok {
			if err := setFromEnvironment(cmd, f, text); err != nil {
				failed = block.Errorf(block.Invalid, "environment %s: %s", environmentName(f.Name), Human(err))
			}
		} else if v, ok := file[f.Name]; ok {
			if err := setFromFile(cmd, f, &v); err != nil {
				failed = block.Errorf(block.Invalid, "configuration %s: %s: %s", path, f.Name, Human(err))
			}
		}
	})
	return failed
}

// tellOverruled warns if the command line overrides a value in a server's configuration file. The command
// line of a service is in its systemd unit, where people rarely look.
func tellOverruled(cmd *cobra.Command, path string, f *pflag.Flag, v *yaml.Node) {
	if cmd.Flags().Lookup("log-level") == nil { // only servers have a log
		return
	}
	values := []*yaml.Node{v}
	if v.Kind == yaml.SequenceNode {
		values = v.Content
	}
	var texts []string
	for _, v := range values {
		if text, err := plain(v); err == nil {
			texts = append(texts, text)
		}
	}
	given := f.Value.String()
	if list, ok := f.Value.(pflag.SliceValue); ok {
		given = strings.Join(list.GetSlice(), ",")
	}
	if text := strings.Join(texts, ","); text != given {
		fmt.Fprintf(cmd.ErrOrStderr(), "firn: %s: %s: %s has no effect, because the command line has --%s %s\n",
			path, f.Name, text, f.Name, given)
	}
}

// oddSpace reports whitespace that YAML does not accept. YAML's own error messages do not mention
// it.
func oddSpace(text []byte) string {
	number := 0
	for line := range bytes.Lines(text) {
		number++
		switch {
		case line[0] == '\t':
			return fmt.Sprintf(" (line %d begins with a tab, where YAML wants spaces)", number)
		case bytes.Contains(line, []byte("\u00a0")):
			return fmt.Sprintf(" (line %d has a no-break space, as web pages do: type an ordinary one)", number)
		}
	}
	return ""
}

// parseConfig reads a map from flag names to values. It keeps the values as they are written,
// because YAML's own types would turn the text 1.10 into 1.1, and 010 into 8.
func parseConfig(text []byte) (file map[string]yaml.Node, err error) {
	documents := yaml.NewDecoder(bytes.NewReader(text))
	var shape, more yaml.Node
	if err := documents.Decode(&shape); errors.Is(err, io.EOF) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if documents.Decode(&more) == nil {
		return nil, errors.New("it has several documents, separated by `---`, but only one is read: join them")
	}
	if root := shape.Content[0]; root.Kind == yaml.ScalarNode && root.Value == "" {
		return nil, nil
	} else if root.Kind != yaml.MappingNode {
		return nil, errors.New("it is not a list of flags, one a line, such as `nbd: 127.0.0.1:10809`")
	}
	var twice *yaml.TypeError
	if err = shape.Decode(&file); errors.As(err, &twice) {
		err = fmt.Errorf("%s; a flag that may be repeated takes a list, such as `volume: [a=1G, b=2G]`",
			strings.Join(twice.Errors, ", "))
	}
	return file, err
}

// checkKeys returns an error for keys that are not flags.
func checkKeys(file map[string]yaml.Node, known map[string]bool) error {
	var unknown []string
	for key := range file {
		if known[key] {
			continue
		}
		if meant := strings.ReplaceAll(strings.ToLower(strings.TrimLeft(key, "-")), "_", "-"); known[meant] {
			key += fmt.Sprintf(" (%s may be meant)", meant)
		}
		unknown = append(unknown, key)
	}
	if len(unknown) == 0 {
		return nil
	}
	sort.Strings(unknown)
	return fmt.Errorf("unknown key %s; keys are the names of flags", strings.Join(unknown, ", "))
}

func collectFlags(cmd *cobra.Command, into map[string]bool) {
	add := func(f *pflag.Flag) {
		if f.Annotations[onlyFlag] == nil {
			into[f.Name] = true
		}
	}
	cmd.Flags().VisitAll(add)
	cmd.PersistentFlags().VisitAll(add)
	for _, sub := range cmd.Commands() {
		collectFlags(sub, into)
	}
}

// errEmpty is the error for an empty value of a flag that needs one.
var errEmpty = errors.New("it is empty: give it a value, or leave it out")

// setFromEnvironment sets a flag from an environment variable. It strips enclosing quotes and Windows line
// endings, which a container's env file leaves in the value.
func setFromEnvironment(cmd *cobra.Command, f *pflag.Flag, text string) error {
	text = strings.TrimRight(text, "\r\n")
	inner, quoted := unquote(text)
	list, ok := f.Value.(pflag.SliceValue)
	if !ok || inner == "" {
		return setFlag(cmd, f, inner)
	}
	all, err := splitList(inner, quoted)
	if err != nil {
		return err
	}
	f.Changed = true
	return list.Replace(all)
}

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

// splitList splits the values of a repeatable flag at commas. A comma inside double quotes is part of its
// value. If the first value is an absolute path or has the form NAME=..., a comma separates values only if
// the next one has the same form. quoted means that the whole text was in quotes: then only values of these
// two forms are split.
func splitList(text string, quoted bool) ([]string, error) {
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

func setFromFile(cmd *cobra.Command, f *pflag.Flag, v *yaml.Node) error {
	if v.Kind == yaml.AliasNode {
		v = v.Alias
	}
	list, ok := f.Value.(pflag.SliceValue)
	if v.Kind != yaml.SequenceNode || !ok && len(v.Content) != 1 {
		text, err := plain(v)
		if err != nil {
			return err
		}
		return setFlag(cmd, f, text)
	}
	var all []string
	for _, e := range v.Content {
		text, err := plain(e)
		if err != nil {
			return err
		}
		all = append(all, text)
	}
	if !ok {
		return setFlag(cmd, f, all[0])
	}
	if len(all) == 0 {
		return nil
	}
	f.Changed = true
	return list.Replace(all)
}

// plain returns the text of a value as it is written.
func plain(v *yaml.Node) (string, error) {
	switch {
	case v.Kind == yaml.AliasNode:
		return plain(v.Alias)
	case v.Kind == yaml.SequenceNode && len(v.Content) == 1:
		return plain(v.Content[0])
	case v.Kind != yaml.ScalarNode:
		return "", errors.New("neither a plain value nor a list of them")
	case v.ShortTag() == "!!null" && v.Value != "":
		return "", fmt.Errorf("YAML reads %s as no value: write \"\" for an empty value, or put the text in quotes",
			v.Value)
	}
	return v.Value, nil
}

// setFlag sets a flag as the command line would. For a list, an empty text adds nothing.
func setFlag(cmd *cobra.Command, f *pflag.Flag, text string) error {
	if _, list := f.Value.(pflag.SliceValue); list && text == "" {
		return nil
	}
	if text == "" && f.Value.Type() != "string" {
		return errEmpty
	}
	return cmd.Flags().Set(f.Name, text)
}

// spelled is a flag value that also accepts on and off for true and false. It reads numbers with
// leading zeros as decimal.
type spelled struct{ pflag.Value }

// Set implements pflag.Value.
func (s spelled) Set(text string) error {
	if s.Type() == "bool" {
		switch strings.ToLower(text) {
		case "on", "yes":
			text = "true"
		case "off", "no":
			text = "false"
		}
	} else if digits := strings.TrimLeft(text, "0"); digits != text {
		if text = digits; digits == "" || digits[0] < '0' || digits[0] > '9' {
			text = "0" + digits
		}
	}
	return s.Value.Set(text)
}

// Spell makes the boolean flags of cmd and its subcommands accept on, off, yes and no, and makes their integer
// flags read numbers with leading zeros as decimal.
func Spell(cmd *cobra.Command) {
	wrap := func(f *pflag.Flag) {
		_, list := f.Value.(pflag.SliceValue)
		if t := strings.TrimPrefix(f.Value.Type(), "u"); !list && (t == "bool" || strings.HasPrefix(t, "int")) {
			f.Value = spelled{f.Value}
		}
	}
	cmd.Flags().VisitAll(wrap)
	cmd.PersistentFlags().VisitAll(wrap)
	for _, sub := range cmd.Commands() {
		Spell(sub)
	}
}
