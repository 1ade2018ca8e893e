//go:build e2e || system || long

package e2e

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	cdplog "github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"firn.io/firn/api"
	"firn.io/firn/test/process"
	statuspage "firn.io/firn/web"
)

// screenshots is where TestPages leaves its pictures, for people to look at. Git ignores it.
const screenshots = "../../.cache/page"

// browser starts Chromium and returns the context of an empty tab. It resolves no names, so it
// reaches nothing but the servers of the test. If a page breaks its own policy or a script fails,
// the test fails, too.
func browser(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*process.Patience) // for many steps
	t.Cleanup(cancel)
	var mu sync.Mutex
	var complaints []string
	complain := func(text string) {
		mu.Lock()
		defer mu.Unlock()
		complaints = append(complaints, text)
	}
	ctx, cancel = chromedp.NewContext(ctx,
		chromedp.WithAllocatorOptions(chromedp.NoSandbox, chromedp.DisableGPU, chromedp.Flag("hide-scrollbars", true),
			chromedp.Flag("disable-component-update", true), chromedp.WSURLReadTimeout(process.Patience),
			chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")),
		chromedp.WithListener(func(event any) {
			switch e := event.(type) {
			case *cdplog.EventEntryAdded:
				// A server that is away is a part of the test, and recommendations are for password managers.
				if s := e.Entry.Source; s != cdplog.EntrySourceNetwork && s != cdplog.EntrySourceRecommendation {
					complain(e.Entry.Text)
				} else if strings.Contains(e.Entry.Text, "net::") {
					t.Log(e.Entry.URL, e.Entry.Text)
				}
			case *runtime.EventExceptionThrown:
				complain(e.ExceptionDetails.Text)
				if thrown := e.ExceptionDetails.Exception; thrown != nil {
					complain(thrown.Description)
				}
			}
		}))
	t.Cleanup(func() {
		cancel() // no events come afterwards
		mu.Lock()
		defer mu.Unlock()
		if len(complaints) > 0 {
			t.Errorf("the browser complains: %s", strings.Join(complaints, "\n"))
		}
	})
	return ctx
}

func browse(t *testing.T, ctx context.Context, actions ...chromedp.Action[chromedp.Void]) {
	t.Helper()
	if err := chromedp.Do(ctx, actions...); err != nil {
		t.Fatal(err)
	}
}

// evaluate runs a script in the page and returns its value.
func evaluate[T any](t *testing.T, ctx context.Context, script string) T {
	t.Helper()
	v, err := chromedp.Run(ctx, chromedp.Evaluate[T](script))
	if err != nil {
		t.Fatalf("%s: %v", script, err)
	}
	return v
}

// await waits until a condition is true in the page.
func await(t *testing.T, ctx context.Context, what, condition string) {
	t.Helper()
	process.Until(t, what, func() bool { return evaluate[bool](t, ctx, condition) })
}

// TestStatusPage checks that an open page follows the cluster, and keeps its scroll position and
// selection, even while the gateway is away.
func TestStatusPage(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "first=64M")
	ctx := browser(t)
	browse(t, ctx, chromedp.EmulateViewport(400, 500), chromedp.Navigate("http://"+s.HTTP+"/"))
	await(t, ctx, "a volume", `document.querySelector("#volumes").innerText.includes("first")`)
	evaluate[bool](t, ctx,
		`scrollTo(0, 700); getSelection().selectAllChildren(document.querySelector("#volumes .copy")); document.querySelector("input").value = "half"; true`)
	s.Command("volume", "create", "second", "64M")
	await(t, ctx, "the new volume", `document.querySelector("#volumes").innerText.includes("second")`)
	got := evaluate[string](t, ctx, `[scrollY, getSelection(), document.querySelector("input").value].join(" | ")`)
	if want := "700 | firn volume resize first +16M --api " + s.API + " | half"; got != want {
		t.Errorf("after a refresh: %s, want %s", got, want)
	}
	if err := s.Stop(); err != nil {
		t.Error(err)
	}
	await(t, ctx, "the note that there is no answer",
		`getComputedStyle(document.querySelector(".lost")).display != "none"`)
	s.Again()
	await(t, ctx, "the end of that note", `getComputedStyle(document.querySelector(".lost")).display == "none"`)
}

// TestPages lays out pages of several clusters, in wide and narrow windows, and takes pictures.
func TestPages(t *testing.T) {
	t.Parallel()
	away := sample(3)
	away.Partial, away.Nodes, away.Gateways = true, nil, nil
	away.Problems = []*api.Problem{{Severity: api.SeverityError, What: "etcd does not answer",
		Remedy: "volumes can be attached, created and changed again when it answers"}}
	for _, v := range away.Volumes {
		v.AttachedTo, v.Replicas, v.UsedBytes, v.ColdBytes, v.DueChunks = "gw1", 0, nil, nil, nil
	}
	pages := http.NewServeMux()
	for name, s := range map[string]*api.StatusResponse{"healthy": sample(5), "troubled": troubled(),
		"many": sample(2000), "empty": sample(0), "etcd-away": away} {
		pages.Handle("/"+name, siteOf(s))
	}
	pages.HandleFunc("/starting", func(w http.ResponseWriter, _ *http.Request) {
		statuspage.Without(w, errors.New("it is still starting"))
	})
	pages.HandleFunc("/node", func(w http.ResponseWriter, _ *http.Request) { statuspage.Without(w, nil) })
	server := httptest.NewServer(pages)
	t.Cleanup(server.Close)
	if err := os.MkdirAll(screenshots, 0o755); err != nil {
		t.Fatal(err)
	}
	ctx := browser(t)
	for _, path := range []string{"healthy", "troubled", "troubled?volume=db-0005", "many?sort=busy&from=50", "empty",
		"etcd-away", "starting", "node"} {
		for _, look := range []struct {
			name   string
			width  int64
			colors string
		}{{"desktop", 1280, "light"}, {"phone", 390, "dark"}} {
			media := emulation.SetEmulatedMediaParams{Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme",
				Value: look.colors}}}
			if _, err := chromedp.Call(ctx, emulation.SetEmulatedMedia, media); err != nil {
				t.Fatal(err)
			}
			browse(t, ctx, chromedp.EmulateViewport(look.width, 800), chromedp.Navigate(server.URL+"/"+path))
			if wide := evaluate[int64](t, ctx, `document.documentElement.scrollWidth`); wide > look.width {
				t.Errorf("%s is %d pixels wide on a %s with %d", path, wide, look.name, look.width)
			}
			if n := evaluate[int](t, ctx, `document.querySelectorAll("main img, main script").length`); n > 0 {
				t.Errorf("%s: %d texts have become elements", path, n)
			}
			shot, err := chromedp.Run(ctx, chromedp.FullScreenshot(100))
			if err != nil {
				t.Fatal(err)
			}
			name := regexp.MustCompile(`\W+`).ReplaceAllString(path, "-") + "-" + look.name + ".png"
			if err := os.WriteFile(filepath.Join(screenshots, name), shot, 0o644); err != nil {
				t.Fatal(err)
			}
		}
	}
}
