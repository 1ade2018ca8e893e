package term

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"firn.io/firn/internal/textfile/textfiletest"
	"firn.io/firn/internal/units"
)

// flagged is a command with one flag of each kind, and their values.
type flagged struct {
	text        string
	list, hosts []string
	on          bool
	number      int
	id          uint32
	size        units.Size
	*cobra.Command
}

func (f *flagged) String() string {
	return fmt.Sprintf("%q %q %q %v %d %d %d", f.text, f.list, f.hosts, f.on, f.number, f.id, f.size)
}

func newFlagged() *flagged {
	f := &flagged{Command: &cobra.Command{Use: "firn"}}
	f.Flags().String("config", "", "")
	f.Flags().StringVar(&f.text, "text", "t", "")
	f.Flags().StringArrayVar(&f.list, "list", nil, "")
	f.Flags().StringSliceVar(&f.hosts, "hosts", []string{"h"}, "")
	f.Flags().BoolVar(&f.on, "on", true, "")
	f.Flags().IntVar(&f.number, "number", 1, "")
	f.Flags().Uint32Var(&f.id, "id", 1, "")
	f.Flags().Var(&f.size, "size", "")
	Spell(f.Command)
	return f
}

// only is an environment that has just one variable.
func only(name, value string) func(string) (string, bool) {
	return func(asked string) (string, bool) {
		if asked != name {
			return "", false
		}
		return value, true
	}
}

// TestValuesAsWritten checks that a text flag keeps text that looks like a number, a date or null,
// and that numbers are always decimal, from every source.
func TestValuesAsWritten(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ flag, value, want string }{
		{"text", "1.10", `"1.10" [] ["h"] true 1 1 0`},
		{"text", "010", `"010" [] ["h"] true 1 1 0`},
		{"text", "2026-12-22", `"2026-12-22" [] ["h"] true 1 1 0`},
		{"text", "1e3", `"1e3" [] ["h"] true 1 1 0`},
		{"text", "0x1F", `"0x1F" [] ["h"] true 1 1 0`},
		{"text", "12:30:45", `"12:30:45" [] ["h"] true 1 1 0`},
		{"text", "off", `"off" [] ["h"] true 1 1 0`},
		{"text", "", `"" [] ["h"] true 1 1 0`},
		{"text", "/my disk/a=b,c", `"/my disk/a=b,c" [] ["h"] true 1 1 0`},
		{"hosts", "a:1,b:2", `"t" [] ["a:1" "b:2"] true 1 1 0`},
		{"on", "off", `"t" [] ["h"] false 1 1 0`},
		{"on", "No", `"t" [] ["h"] false 1 1 0`},
		{"on", "false", `"t" [] ["h"] false 1 1 0`},
		{"number", "010", `"t" [] ["h"] true 10 1 0`},
		{"number", "0", `"t" [] ["h"] true 0 1 0`},
		{"id", "0089", `"t" [] ["h"] true 1 89 0`},
		{"size", "010K", `"t" [] ["h"] true 1 1 10240`},
	} {
		line, file, environment := newFlagged(), newFlagged(), newFlagged()
		err := line.ParseFlags([]string{"--" + c.flag + "=" + c.value})
		if err != nil || line.String() != c.want {
			t.Errorf("--%s=%s: %s, %v; want %s", c.flag, c.value, line, err, c.want)
		}
		path := textfiletest.Written(t, c.flag+": "+c.value+"\n")
		err = Configure(file.Command, only("FIRN_CONFIG", path))
		if err != nil || file.String() != c.want {
			t.Errorf("%s: %s in a file: %s, %v; want %s", c.flag, c.value, file, err, c.want)
		}
		err = Configure(environment.Command, only("FIRN_"+strings.ToUpper(c.flag), c.value))
		if err != nil || environment.String() != c.want {
			t.Errorf("FIRN_%s=%s: %s, %v; want %s", strings.ToUpper(c.flag), c.value, environment, err, c.want)
		}
	}
}

// TestListsAsWritten checks that every source can express a value that contains a comma.
func TestListsAsWritten(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"a=1G, b=2G": `["a=1G" "b=2G"]`, `"/my disk,1=2T",/b`: `["/my disk,1=2T" "/b"]`, `/say "x"`: `["/say \"x\""]`,
		"": "[]",
		// A folder with a comma in its name, and values in the quotes that env files keep.
		"/my disk,1=2T": `["/my disk,1=2T"]`, "/a, b,/c=1T": `["/a, b" "/c=1T"]`, "a,b": `["a" "b"]`,
		`"/a,b"`: `["/a,b"]`, `"/a,/b"`: `["/a" "/b"]`, `'a=1G,b=2G'`: `["a=1G" "b=2G"]`, `"a,b"`: `["a,b"]`,
		`"a","b"`: `["a" "b"]`, "v=Acme, Inc,w=x\r": `["v=Acme, Inc" "w=x"]`, `""`: "[]",
	} {
		f := newFlagged()
		err := Configure(f.Command, only("FIRN_LIST", text))
		if got := fmt.Sprintf("%q", f.list); err != nil || got != want {
			t.Errorf("FIRN_LIST=%s: %s, %v; want %s", text, got, err, want)
		}
	}
	for text, want := range map[string]string{
		"list: [1.10, 010, '/a,b']": `["1.10" "010" "/a,b"]`, "list: /a,b": `["/a,b"]`, "list:\n- x: y": "",
		"list: []": "[]", "list:": "[]", "x: &a 010\nlist: [*a]": "", "text: &a 010\nlist: [*a, b]": `["010" "b"]`,
	} {
		f := newFlagged()
		path := textfiletest.Written(t, text)
		err := Configure(f.Command, only("FIRN_CONFIG", path))
		if got := fmt.Sprintf("%q", f.list); (err == nil) != (want != "") || err == nil && got != want {
			t.Errorf("%s: %s, %v; want %s", text, got, err, want)
		}
	}
}

// TestQuotesOfEnvFiles checks that quotes around a whole value are taken off, and no others.
func TestQuotesOfEnvFiles(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{`"file:///cold"`: "file:///cold", `'x y'`: "x y", "x\r": "x", `"x`: `"x`,
		`x"y"`: `x"y"`, `"x" "y"`: `"x" "y"`, `"`: `"`, `""`: ""} {
		f := newFlagged()
		if err := Configure(f.Command, only("FIRN_TEXT", text)); err != nil || f.text != want {
			t.Errorf("FIRN_TEXT=%s: %q, %v; want %q", text, f.text, err, want)
		}
	}
}

// TestQuotedConfig checks that the path of the file may be in quotes, too.
func TestQuotedConfig(t *testing.T) {
	t.Parallel()
	f := newFlagged()
	quotedPath := `"` + textfiletest.Written(t, "text: x") + `"`
	if err := Configure(f.Command, only("FIRN_CONFIG", quotedPath)); err != nil || f.text != "x" {
		t.Errorf("%q, %v", f.text, err)
	}
}

// TestOverruledSettings checks that a server tells which values of its file the command line
// overrules. Other commands share files with servers, and say nothing.
func TestOverruledSettings(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		server     bool
		line, file string
		want       string
	}{
		{true, "--text=/var", "text: /fast", "text: /fast has no effect, because the command line has --text /var"},
		{true, "--list=a", "list: [a, b]", "list: a,b has no effect, because the command line has --list a"},
		{true, "--list=a", "list: [a]", ""},
		{true, "--text=/var", "text: /var", ""},
		{true, "--text=/var", "number: 2", ""},
		{false, "--text=/var", "text: /fast", ""},
	} {
		f := newFlagged()
		if c.server {
			f.Flags().String("log-level", "", "")
		}
		var errs strings.Builder
		f.SetErr(&errs)
		if err := errors.Join(f.ParseFlags([]string{c.line}),
			Configure(f.Command, only("FIRN_CONFIG", textfiletest.Written(t, c.file)))); err != nil {
			t.Fatal(err)
		}
		if got := errs.String(); (got != "") != (c.want != "") || !strings.Contains(got, c.want) {
			t.Errorf("%s, %s: %q; want %q", c.line, c.file, got, c.want)
		}
	}
}

// TestNothingIsNoValue checks that an error names the flag that cannot be empty.
func TestNothingIsNoValue(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"on", "number", "id", "size"} {
		err := Configure(newFlagged().Command, only("FIRN_"+strings.ToUpper(name), ""))
		if err == nil || !strings.Contains(err.Error(), "FIRN_"+strings.ToUpper(name)+": it is empty") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
