//go:build e2e || system || long

package e2e

import (
	"context"
	_ "embed"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"

	"firn.io/firn/test/process"
)

// consoleShots is where -console.shots leaves pictures, for people to look at. Git ignores it.
const consoleShots = "../../.cache/console"

var (
	takeConsoleShots = flag.Bool("console.shots", false, "leave pictures of the console in .cache/console")
	consolePatience  = flag.Duration("console.patience", process.Patience, "how long to wait for the console")
)

//go:embed testdata/console.js
var consoleUser string

// consoleTab is a browser with the console in it. Its methods find things by their labels, and wait for them.
type consoleTab struct {
	t   *testing.T
	ctx context.Context
}

// consoleLink returns the link that `firn console` prints.
func consoleLink(t *testing.T, s *process.Role, flags ...string) string {
	t.Helper()
	var link struct{ URL string }
	if err := json.Unmarshal([]byte(s.Command(append([]string{"console", "--json"}, flags...)...)), &link); err != nil {
		t.Fatal(err)
	}
	return link.URL
}

// openConsole starts a browser, and signs in with the given flags of `firn console`.
func openConsole(t *testing.T, s *process.Role, flags ...string) *consoleTab {
	t.Helper()
	c := newConsoleTab(t)
	c.open(consoleLink(t, s, flags...))
	return c
}

func newConsoleTab(t *testing.T) *consoleTab {
	t.Helper()
	c := &consoleTab{t, browser(t)}
	c.look(1360, "light")
	return c
}

// open loads the console anew, and waits for its page. With another link, it changes the user.
func (c *consoleTab) open(link string) {
	c.t.Helper()
	browse(c.t, c.ctx, chromedp.Navigate("about:blank"), chromedp.Navigate(link))
	c.until("loaded")
}

// ask calls a method of consoleUser.
func (c *consoleTab) ask(method string, args ...string) string {
	c.t.Helper()
	return evaluate[string](c.t, c.ctx, consoleCall(method, args))
}

func consoleCall(method string, args []string) string {
	list, _ := json.Marshal(append([]string{}, args...))
	return fmt.Sprintf("%s.%s(...%s)", consoleUser, method, list)
}

// until repeats a method of consoleUser until it succeeds. The document may be reloaded meanwhile.
func (c *consoleTab) until(method string, args ...string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.ctx, *consolePatience)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	script := consoleCall(method, args) + `.replace(/.+/, (why) => why + ". The page:\n" + document.body.innerText)`
	for last := ""; ; <-tick.C {
		why, err := chromedp.Run(ctx, chromedp.Evaluate[string](script))
		switch {
		case err == nil && why == "":
			return
		case ctx.Err() != nil:
			c.t.Fatalf("%s %q: %s", method, args, last)
		case err != nil:
			why = err.Error()
		}
		last = why
	}
}

// visit goes to a page, such as "volumes/db".
func (c *consoleTab) visit(path string) {
	c.t.Helper()
	c.ask("visit", path)
	c.until("loaded")
}

// press clicks a button or a link, in the dialog if one is open. about names the button's row.
func (c *consoleTab) press(label string, about ...string) {
	c.t.Helper()
	c.until("press", strings.Join(append([]string{label}, about...), " "))
	c.until("opened")
}

// fill types into a field, chooses an option, or sets a checkbox to "true" or "false".
func (c *consoleTab) fill(label, text string) { c.t.Helper(); c.until("fill", label, text) }

// confirm types the name that a dialog asks for.
func (c *consoleTab) confirm(name string) { c.t.Helper(); c.fill("Type "+name+" to confirm", name) }

// sees looks at everything, and lacks only at the page, without dialogs and toasts.
func (c *consoleTab) sees(text string)  { c.t.Helper(); c.until("sees", text) }
func (c *consoleTab) lacks(text string) { c.t.Helper(); c.until("lacks", text) }

func (c *consoleTab) send() {
	c.t.Helper()
	c.until("hasForm")
	c.ask("send")
	c.until("answered")
}

// submit checks the dialog's command, and sends the form, which must succeed. It returns the command.
func (c *consoleTab) submit() string {
	c.t.Helper()
	c.until("hasForm")
	shown := c.checkCommands()
	c.send()
	if faults := c.ask("faults"); faults != "" {
		c.t.Fatalf("the dialog of %s: %s", shown, faults)
	}
	return shown
}

// refused sends the form, and expects words at the field with the label, or else below the form.
func (c *consoleTab) refused(label, words string) {
	c.t.Helper()
	c.send()
	if got := c.ask("faultAt", label); got == "" || !strings.Contains(got, words) {
		c.t.Fatalf("at field %q: %q, want %q; all faults: %s", label, got, words, c.ask("faults"))
	}
}

var (
	shellToken  = regexp.MustCompile(`(?:'[^']*'|\\.|[^\s'])+|\n`)
	shellQuotes = regexp.MustCompile(`'([^']*)'|\\(.)`)
)

// firnCalls returns the arguments of each call of firn in a script.
func firnCalls(script string) (calls [][]string) {
	var words []string
	for _, token := range shellToken.FindAllString(script+"\n", -1) {
		if !strings.ContainsAny(token[:1], "\n|&<>#") {
			words = append(words, shellQuotes.ReplaceAllString(token, "$1$2"))
			continue
		}
		if i := slices.Index(words, "firn"); i >= 0 {
			calls = append(calls, words[i+1:])
		}
		words = nil
	}
	return calls
}

// checkCommands has firn check the flags and arguments of the commands that are shown, and returns them. They do
// not run, because their configuration is missing.
func (c *consoleTab) checkCommands() string {
	c.t.Helper()
	shown := c.ask("commands")
	calls := firnCalls(shown)
	if len(calls) == 0 {
		c.t.Errorf("no command of firn is shown: %q", shown)
	}
	missing := filepath.Join(c.t.TempDir(), "missing.yaml")
	for _, args := range calls {
		got := process.Try(c.t, process.Firn, append([]string{"--config=" + missing}, args...)...)
		if !strings.Contains(got.Stderr, missing) {
			c.t.Errorf("firn %q: %s", args, got.Stderr)
		}
		// A group of commands takes any argument at first.
		if got := process.Try(c.t, process.Firn, append(args, "--help")...); onlyGroup.MatchString(got.Stdout) {
			c.t.Errorf("firn %q is no command", args)
		}
	}
	return shown
}

var onlyGroup = regexp.MustCompile(`(?m)^  firn( volume| snapshot| trash| store| job| iscsi[a-z ]*)? \[command\]`)

// readOnly checks that no button of the page would change anything.
func (c *consoleTab) readOnly() {
	c.t.Helper()
	if enabled := c.ask("enabled"); enabled != "" {
		c.t.Errorf("a viewer may press %s", enabled)
	}
}

func (c *consoleTab) look(width int64, colors string) {
	c.t.Helper()
	browse(c.t, c.ctx, chromedp.EmulateViewport(width, 850))
	media := emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: colors}}}
	if _, err := chromedp.Call(c.ctx, emulation.SetEmulatedMedia, media); err != nil {
		c.t.Fatal(err)
	}
}

// shot checks layout and labels in three looks.
func (c *consoleTab) shot(name string) {
	c.t.Helper()
	for _, look := range []struct {
		name, colors string
		width        int64
	}{{"phone", "light", 390}, {"dark", "dark", 1360}, {"light", "light", 1360}} {
		c.look(look.width, look.colors)
		if flaws := c.ask("flaws"); flaws != "" {
			c.t.Errorf("%s, %s: %s", name, look.name, flaws)
		}
		if !*takeConsoleShots {
			continue
		}
		picture, err := chromedp.Run(c.ctx, chromedp.FullScreenshot(100))
		if err == nil {
			err = os.MkdirAll(consoleShots, 0o755)
		}
		if err == nil {
			err = os.WriteFile(filepath.Join(consoleShots, name+"-"+look.name+".png"), picture, 0o644)
		}
		if err != nil {
			c.t.Fatal(err)
		}
	}
}
