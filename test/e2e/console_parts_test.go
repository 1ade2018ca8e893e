//go:build e2e || system || long

package e2e

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/units"
	"firn.io/firn/test/process"
	webconsole "firn.io/firn/web/console"
)

// call returns the result of a function of one of the console's modules as text, or the message that it throws.
func (c *consoleTab) call(module, function string, arg any) string {
	c.t.Helper()
	text, _ := json.Marshal(arg)
	script := fmt.Sprintf(`import("/console/%s").then((m) => String(m.%s(%s))).catch((e) => e.message)`,
		module, function, text)
	got, err := chromedp.Run(c.ctx, chromedp.Evaluate[string](script, chromedp.EvalAwaitPromise))
	if err != nil {
		c.t.Fatal(err)
	}
	return got
}

var quotedNumber = regexp.MustCompile(`"(-?\d+)"`)

// answerAsREST writes a message of sample data, in which no text is a number.
func answerAsREST(w io.Writer, m proto.Message) {
	text := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Format(m)
	io.WriteString(w, quotedNumber.ReplaceAllString(text, "$1"))
}

// TestConsoleParts runs the console against a stand-in for the API, for states that a cluster does not hold still in.
func TestConsoleParts(t *testing.T) {
	t.Parallel()
	status, volumes := troubled(), sample(120).Volumes
	status.Problems = []*api.Problem{
		{Severity: api.SeverityError, Code: api.ProblemNodeDown, What: "node 3 at <img src=x>:7401 is down",
			Remedy: "start it again, or forget it with `firn node rm 3`"},
		{Severity: api.SeverityWarning, Code: api.ProblemVolumeNearQuota, What: "volume db.1 uses 9G of its quota of 10G",
			Remedy: "raise the quota: `firn volume set db.1 quota=SIZE`"},
		{Severity: api.SeverityWarning, Code: "of_a_newer_build", What: "<script>x</script>", Remedy: "`<img>`"},
	}
	volumes[0].Groups, status.DegradedGroupIds, status.StuckGroupIds = []uint64{7}, []uint64{7}, nil
	mux := http.NewServeMux()
	mux.Handle(webconsole.Path, webconsole.Handler())
	mux.HandleFunc("/v1/session", func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, `{"key": "k", "name": "<img src=x>", "role": "admin", "may_change": true, "may_monitor": true}`)
	})
	mux.HandleFunc("/v1/summary", func(w http.ResponseWriter, _ *http.Request) {
		answerAsREST(w, &api.ClusterSummary{Status: status, Totals: &api.VolumeTotals{Volumes: 120}})
	})
	mux.HandleFunc("/v1/search/volumes", func(w http.ResponseWriter, r *http.Request) {
		from, _ := strconv.Atoi(strings.TrimPrefix(r.FormValue("page_token"), "at"))
		size, _ := strconv.Atoi(cmp.Or(r.FormValue("page_size"), "50"))
		page := &api.FindVolumesResponse{Volumes: volumes[from:min(from+size, 120)], Found: 120, Total: 120}
		if from+size < 120 {
			page.NextPageToken = fmt.Sprint("at", from+size)
		}
		answerAsREST(w, page)
	})
	mux.HandleFunc("/v1/volumes/{id}/plan", func(w http.ResponseWriter, _ *http.Request) {
		answerAsREST(w, &api.VolumePlan{Volume: volumes[0], RemovedReplicas: 8, ThinnedAlong: []string{"neighbour"}})
	})
	var received, abandoned, away atomic.Bool
	mux.HandleFunc("POST /v1/volumes/disk/image", func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		received.Store(true)
		<-r.Context().Done()
		abandoned.Store(true)
	})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if away.Load() {
			http.Error(w, "no gateway", http.StatusBadGateway)
			return
		}
		mux.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	c := newConsoleTab(t)
	c.open(server.URL + webconsole.Path + "#signin=x")
	consoleParsesLikeCommands(c)
	consoleQuotes(c)
	consoleExplainsProblems(c)

	away.Store(true) // before the browser has this page's module
	c.visit("volumes")
	c.sees("The gateway does not answer")
	away.Store(false)
	c.sees("degraded")
	c.press("Change", volumes[0].Name)
	c.fill("Replicas", "1")
	c.confirm(volumes[0].Name)
	c.fill("Quota", "7G") // the consent was for other values
	c.refused("Type "+volumes[0].Name, "to go on")
	c.sees("neighbour")
	c.press("Cancel")
	for _, turn := range []struct {
		button string
		first  int
	}{{"Next", 50}, {"Next", 100}, {"Previous", 50}} {
		c.press(turn.button)
		c.sees(volumes[turn.first].Name)
	}
	c.sees("Page 2 of 3")
	c.fill("Order", "size")
	c.sees("Page 1 of 3")

	c.press("Upload image")
	c.chooseFile("disk.raw", make([]byte, 1<<20))
	c.press("Upload")
	process.Until(t, "the upload", received.Load)
	c.sees("All is sent")
	c.press("Cancel")
	process.Until(t, "the end of the upload's connection", abandoned.Load)

	c.visit("volumes/%zz")
	c.sees("No such page")
}

func consoleParsesLikeCommands(c *consoleTab) {
	sizes := []string{"10G", "10 GiB", "1.5t", "21.7G", "4096000 bytes", "16P", "8192P", "0", "1.5", "1.", ".5G", "-1G",
		"1,5G", "1e9", "G", "none", "100M/s", `"x"`}
	for _, p := range []struct {
		module, name string
		parse        func(string) (int64, error)
		texts        []string
	}{
		{"lib/format.js", "parseSize", units.ParseSize, sizes},
		{"pages/volume-settings.js", "parseQuota", settings.ParseQuota, sizes},
		{"pages/volume-settings.js", "parseBandwidth", settings.ParseBandwidth, sizes[6:]},
		{"pages/volume-settings.js", "parseIOPS", settings.ParseIOPS, []string{"2000", "none", "0", "2k", "1.5"}},
		{"pages/volume-settings.js", "parseTier", settings.ParseTier, []string{"30d", "6m", "6mo", "2 Weeks", "1h30m",
			"1.5h", "never", "default", "0", "5s", "5ms", "7", "7ds", "soon", "999y", "1.2.3d"}},
	} {
		for _, text := range p.texts {
			n, err := p.parse(text)
			want := fmt.Sprint(n)
			if err != nil {
				want = err.Error()
			}
			if got := c.call(p.module, p.name, text); got != want {
				c.t.Errorf("%s(%q) gives %s, and the command %s", p.name, text, got, want)
			}
		}
	}
}

func consoleQuotes(c *consoleTab) {
	words := []string{"a b", "it's", "$HOME", "`echo x`", "*", "~", "a;b", `"\`, "#", "{a,b}", "a\nb\x1b[0m", "größe"}
	line := c.call("lib/command.js", "commandText", append([]string{"printf", "%s|"}, words...))
	if got := process.Run(c.t, "bash", "-c", line); got != strings.Join(words, "|")+"|" || strings.Contains(line, "\n") {
		c.t.Errorf("%s prints %q", line, got)
	}
}

func consoleExplainsProblems(c *consoleTab) {
	source, err := os.ReadFile("../../api/problems.go")
	codes := regexp.MustCompile(`= "(\w+)"`).FindAllStringSubmatch(string(source), -1)
	if len(codes) == 0 {
		c.t.Fatalf("no codes of problems: %v", err)
	}
	for _, code := range codes {
		cause := strings.Split(c.call("pages/problems.js", "causeOf", code[1]), ",")
		if _, err := os.Stat("../../docs/reference/" + cause[len(cause)-1] + ".md"); err != nil {
			c.t.Errorf("problem %s needs a row in pages/problems.js: %v", code[1], err)
		}
	}
	c.sees("3 problems")
	c.shot("problems")
	links := evaluate[string](c.t, c.ctx, `[...document.querySelectorAll(".problems a")].map((a) => a.hash).join(" ")`)
	if want := "#/servers #/volumes/db.1 #/servers"; links != want {
		c.t.Errorf("the problems link to %s, want %s", links, want)
	}
	c.press("What to do", "about node_down")
	c.sees("docs/reference/repair.md")
	if got := c.checkCommands(); got != "firn node rm 3" {
		c.t.Errorf("the remedy is %q", got)
	}
	c.press("Close")
}
