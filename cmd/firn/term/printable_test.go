package term

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/configfile"
	"firn.io/firn/internal/textfile/textfiletest"
	"firn.io/firn/internal/units"
)

// foreign has an escape sequence, a C1 control, a bidi override and other controls, and one harmless letter.
const foreign = "ü\x1b[8m\u009b8m\u202e\u2066\u2028\r\b\x7f"

func TestForeignTextControlsNothing(t *testing.T) {
	t.Parallel()
	for name, show := range map[string]func(*Console){
		"table":    func(c *Console) { _ = c.Print(foreign, func(w io.Writer) { fmt.Fprintf(w, "%s\tb\n", foreign) }) },
		"error":    func(c *Console) { c.Complain(errors.New(foreign + "\x9b")) },
		"warning":  func(c *Console) { fmt.Fprintln(c.Err, foreign) },
		"progress": func(c *Console) { c.Progress(foreign) },
		"notice":   func(c *Console) { c.Notice(foreign) },
		"question": func(c *Console) { _ = c.Confirm(t.Context(), Consent{}, Question{Items: []string{foreign}}) },
	} {
		for _, asJSON := range []bool{false, true} {
			var out strings.Builder
			c := &Console{In: strings.NewReader(""), Out: &out, Err: &out, JSON: asJSON, terminal: true,
				InTerminal: true}
			c.Guard()
			show(c)
			got := strings.NewReplacer("\x1b[K", "", "\n", "").Replace(strings.TrimPrefix(out.String(), "\r"))
			if strings.ContainsAny(got, "\x1b\u009b\u202e\u2066\u2028\r\b\x7f") || !strings.Contains(got, "ü") {
				t.Errorf("%s, JSON %v: %q", name, asJSON, out.String())
			}
		}
	}
	var out strings.Builder
	var back string
	if err := errors.Join(WriteJSON(&out, foreign),
		json.Unmarshal([]byte(out.String()), &back)); err != nil ||
		back != foreign {
		t.Errorf("JSON changes the value to %q, %v", back, err)
	}
}

func TestBlanksOfEnvFiles(t *testing.T) {
	t.Parallel()
	for _, form := range []string{"%s ", " %s", "\t%s \r", "%s\u00a0", "\ufeff%s", ` "%s" `, `'%s '`, "%s\r\n"} {
		f := newFlagged()
		values := map[string]string{"FIRN_TEXT": "x y", "FIRN_ON": "off", "FIRN_NUMBER": "7", "FIRN_SIZE": "1K",
			"FIRN_LIST": "a=1 ,b=2", "FIRN_HOSTS": "a , b", "FIRN_CONFIG": textfiletest.Written(t, "id: 9")}
		err := Configure(f.Command, func(name string) (string, bool) {
			value, ok := values[name]
			return fmt.Sprintf(form, value), ok
		})
		if want := `"x y" ["a=1" "b=2"] ["a" "b"] false 7 9 1024`; err != nil || f.String() != want {
			t.Errorf("%q: %s, %v", form, f, err)
		}
		args := []string{fmt.Sprintf(form, "v"), fmt.Sprintf(form, "s3://b/p")}
		if got := configfile.PlainURLs(args); got[0] != args[0] || got[1] != "s3://b/p" {
			t.Errorf("%q: %q", args, got)
		}
	}
}

// TestFolderWithABlankStays checks that data are still found in a folder whose name ends in a blank.
func TestFolderWithABlankStays(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data ")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	for _, text := range []string{dir, "file://" + dir} {
		if got, _ := configfile.EnvValue(text + "\r"); got != text {
			t.Errorf("%q became %q", text, got)
		}
	}
}

func TestSpelledTimes(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	for text, want := range map[string]time.Duration{
		"6m": 6 * time.Minute, "6min": 6 * time.Minute, units.Minutes("6m"): 6 * time.Minute,
		units.Minutes("1m"): time.Minute,
		"6mo":               180 * day, "6 months": 180 * day,
		"1y": 365 * day, "23 h": 23 * time.Hour, "2 days": 2 * day,
		"90000ms": 90 * time.Second, "1h0m0s": time.Hour,
	} {
		var a units.Age
		if err := a.Set(text); err != nil || time.Duration(a) != want {
			t.Errorf("%q: %v, %v", text, time.Duration(a), err)
		}
	}
}

func FuzzConfiguration(f *testing.F) {
	for _, seed := range []string{"a: &a [*a]", "a: 1\na: 2", "<<: {a: [1, 2]}", "? [a]\n: 6 months"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		file, _ := configfile.Parse([]byte(text))
		for _, v := range file {
			if value, err := configfile.Plain(&v); err == nil {
				var a units.Age
				if a.Set(value) == nil && a < units.Age(time.Minute) {
					t.Errorf("%q is %v", value, &a)
				}
			}
		}
	})
}
