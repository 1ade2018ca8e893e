package term

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"gopkg.in/yaml.v3"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/configfile"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

func environmentName(flag string) string {
	return "FIRN_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// Configure sets the flags that the command line left out: from the environment (FIRN_NBD for
// --nbd), otherwise from the file of --config, whose keys are flag names. One file may serve
// several commands, so a key may be a flag of any command. Flags of [FlagOnly] stay as they are.
func Configure(cmd *cobra.Command, lookup func(string) (string, bool)) error {
	path, _ := cmd.Flags().GetString("config")
	if path == "" {
		path, _ = lookup("FIRN_CONFIG")
		path, _ = configfile.EnvValue(path)
	}
	known := map[string]bool{}
	collectFlags(cmd.Root(), known)
	file, err := configfile.Read(path, known)
	if err != nil {
		return err
	}
	var notes []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if v, ok := file[f.Name]; ok && f.Changed {
			warnOverruled(cmd, path, f, &v)
		}
		note := ""
		switch {
		case err != nil, f.Changed, f.Name == "config", f.Name == "help", f.Name == "version":
		case f.Annotations[onlyFlag] != nil:
			note, err = untyped(f, lookup, path, file)
		default:
			err = configure(cmd, f, lookup, path, file)
		}
		if note = cmp.Or(note, minutesNote(f)); note != "" {
			notes = append(notes, note)
		}
	})
	if json, _ := cmd.Flags().GetBool("json"); err == nil && !json {
		for _, note := range notes {
			fmt.Fprintf(cmd.ErrOrStderr(), "firn: %s\n", note)
		}
	}
	return err
}

// configure sets one flag from the environment, or else from the file at path.
func configure(cmd *cobra.Command, f *pflag.Flag, lookup func(string) (string, bool), path string,
	file map[string]yaml.Node) error {
	text, set := lookup(environmentName(f.Name))
	if text, quoted := configfile.EnvValue(text); set && !ignored(f, text) {
		if err := setFromEnvironment(cmd, f, text, quoted); err != nil {
			return block.Errorf(block.Invalid, "environment %s: %s", environmentName(f.Name), Human(err))
		}
		return nil
	}
	v, set := file[f.Name]
	if text, err := configfile.Plain(&v); !set || err == nil && ignored(f, text) {
		return nil
	}
	if err := setFromFile(cmd, f, &v); err != nil {
		return block.Errorf(block.Invalid, "configuration %s: %s: %s", path, f.Name,
			textfmt.Cut(Human(err), configfile.MaxQuoted))
	}
	return nil
}

// warnOverruled warns if the command line overrides a value in a server's configuration file. The command
// line of a service is in its systemd unit, where people rarely look.
func warnOverruled(cmd *cobra.Command, path string, f *pflag.Flag, v *yaml.Node) {
	if cmd.Flags().Lookup("log-level") == nil { // only servers have a log
		return
	}
	values := []*yaml.Node{v}
	if v.Kind == yaml.SequenceNode {
		values = v.Content
	}
	var texts []string
	for _, v := range values {
		if text, err := configfile.Plain(v); err == nil {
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

func collectFlags(cmd *cobra.Command, into map[string]bool) {
	add := func(f *pflag.Flag) { into[f.Name] = into[f.Name] || f.Annotations[onlyFlag] == nil }
	cmd.Flags().VisitAll(add)
	cmd.PersistentFlags().VisitAll(add)
	for _, sub := range cmd.Commands() {
		collectFlags(sub, into)
	}
}

// errEmpty is the error for an empty value of a flag that needs one.
var errEmpty = errors.New("it is empty: give it a value, or leave it out")

// setFromEnvironment sets a flag from an environment variable. quoted means that text was in quotes.
func setFromEnvironment(cmd *cobra.Command, f *pflag.Flag, text string, quoted bool) error {
	list, ok := f.Value.(pflag.SliceValue)
	if !ok || text == "" {
		return setFlag(cmd, f, text)
	}
	// Only the elements of a stringArray can contain commas.
	all, err := configfile.SplitList(text, quoted && f.Value.Type() == "stringArray")
	if err != nil {
		return err
	}
	for i := range all {
		all[i] = configfile.TrimBlanks(all[i])
	}
	f.Changed = true
	return list.Replace(all)
}

func setFromFile(cmd *cobra.Command, f *pflag.Flag, v *yaml.Node) error {
	if v.Kind == yaml.AliasNode {
		v = v.Alias
	}
	list, ok := f.Value.(pflag.SliceValue)
	if v.Kind != yaml.SequenceNode || !ok && len(v.Content) != 1 {
		text, err := configfile.Plain(v)
		if err != nil {
			return err
		}
		return setFlag(cmd, f, text)
	}
	var all []string
	for _, e := range v.Content {
		text, err := configfile.Plain(e)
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

// spelledValue is a flag value that also accepts on and off for true and false, and the units of an Age for a
// duration. It reads numbers with leading zeros as decimal.
type spelledValue struct{ pflag.Value }

// Set implements pflag.Value.
func (s spelledValue) Set(text string) error {
	switch digits := strings.TrimLeft(text, "0"); {
	case s.Type() == "bool":
		switch strings.ToLower(text) {
		case "on", "yes":
			text = "true"
		case "off", "no":
			text = "false"
		}
	case s.Type() == "duration":
		if d, err := units.ParseTime(text); err == nil {
			text = d.String()
		}
	case digits != text:
		if text = digits; digits == "" || digits[0] < '0' || digits[0] > '9' {
			text = "0" + digits
		}
	}
	return s.Value.Set(text)
}

// addressList is the value of a flag that takes a list separated by commas. It drops blanks around the
// elements.
type addressList struct {
	pflag.Value
	pflag.SliceValue
}

// Set implements pflag.Value.
func (a addressList) Set(text string) error {
	if err := a.Value.Set(text); err != nil {
		return err
	}
	return a.Replace(elements(strings.Join(a.GetSlice(), ",")))
}

// Spell makes the flags of cmd and its subcommands accept what people write: on, off, yes and no for switches,
// decimal numbers with leading zeros, days for durations, and blanks in lists. It also lets Configure say what an
// Age such as 6m means.
func Spell(cmd *cobra.Command) {
	wrap := func(f *pflag.Flag) {
		list, isList := f.Value.(pflag.SliceValue)
		switch t := strings.TrimPrefix(f.Value.Type(), "u"); {
		case t == "stringSlice" && isList:
			f.Value = addressList{f.Value, list}
		case isList:
		case t == "bool", t == "duration", strings.HasPrefix(t, "int"):
			f.Value = spelledValue{f.Value}
		case takesAge(f):
			f.Value = &ageValue{Value: f.Value}
		}
		// The help leaves out a default of zero, but knows these forms of it only for the library's own types.
		if f.DefValue == "0s" {
			f.DefValue = "0"
		} else if f.DefValue == "[]" && f.Value.Type() == "stringSlice" {
			f.DefValue = ""
		}
	}
	cmd.Flags().VisitAll(wrap)
	cmd.PersistentFlags().VisitAll(wrap)
	for _, sub := range cmd.Commands() {
		Spell(sub)
	}
}
