package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/chromedp"
	"golang.org/x/sync/errgroup"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/test/process"
)

const (
	openConsoles = 10
	consoleLoads = 3
	// consoleTime covers the slowest refresh of a page, and the gateway's work of each minute.
	consoleTime = time.Minute
	// browserSettling is how long a new browser is busy with itself.
	browserSettling = 3 * time.Second
)

var consolePages = []string{"", "volumes", "volumes/vol-00000", "stores", "iscsi", "files", "trash", "servers", "jobs",
	"access", "notifications", "audit"}

// pageState is null until the page has all its parts.
const pageState = `(() => {
  const main = document.querySelector("main[aria-busy=false]");
  if (!main || /Loading…|Looking for/.test(main.textContent)) return null;
  const bytes = performance.getEntries().reduce((sum, e) => sum + (e.transferSize ?? 0), 0);
  const problem = document.hidden ? "it is hidden" : main.querySelector("[role=alert]")?.textContent;
  return { milliseconds: performance.now(), bytes, problem };
})()`

type pageLoad struct {
	Milliseconds, Bytes float64
	Problem             string
}

// measureConsole measures how fast the console's pages load with many volumes, and what open consoles cost.
func measureConsole(ctx context.Context, firn, dir string, o options) ([]string, error) {
	c, err := startCluster(ctx, firn, dir, 1, 3<<30)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	if err := createVolumes(ctx, c.gateway, filepath.Join(dir, "store"), o.consoleVolumes); err != nil {
		return nil, err
	}
	if err := pass(ctx, consoleTime); err != nil {
		return nil, err
	}
	alone, err := shareOfCore(ctx, c.gateway)
	if err != nil {
		return nil, err
	}
	lines := []string{"", "### Console", "", fmt.Sprintf("%d volumes, every tenth a clone of the first. Three nodes, "+
		"etcd, a gateway and Chromium share the machine. Each page is loaded %d times with an empty browser cache "+
		"(aim: 500 ms, 300 KiB).", o.consoleVolumes, consoleLoads), "",
		"| page | median | slowest | transferred |", "|---|---|---|---|"}
	for _, page := range consolePages {
		row, err := measurePage(ctx, c.gateway, page)
		if err != nil {
			return nil, fmt.Errorf("page %q: %w", page, err)
		}
		lines = append(lines, row)
	}
	for _, page := range consolePages[:openConsoles] {
		browser, end := newBrowser(ctx) // one for each, since hidden tabs rest
		defer end()
		base, err := signIn(browser, c.gateway)
		if err == nil {
			_, err = loadPage(browser, base+page)
		}
		if err != nil {
			return nil, fmt.Errorf("page %q: %w", page, err)
		}
	}
	watched, err := shareOfCore(ctx, c.gateway)
	if err == nil && o.profiles != "" {
		err = download(ctx, c.gateway.pprof+"?seconds=30", filepath.Join(o.profiles, "console.pb.gz"))
	}
	return append(lines, "", fmt.Sprintf("Consoles on the first %d of these pages cost the gateway **%.2f %% of a core** "+
		"(aim: under 2 %%): it takes %.2f %% with them and %.2f %% without, over %v each.",
		openConsoles, watched-alone, watched, alone, consoleTime)), err
}

func createVolumes(ctx context.Context, gateway *running, store string, n int) error {
	if err := os.Mkdir(store, 0o700); err != nil {
		return err
	}
	for _, args := range [][]string{{"volume", "create", "vol-00000", "1G"}, {"snapshot", "create", "vol-00000@base"},
		{"store", "add", "offsite", "file://" + store}, {"volume", "set", "vol-00000", "backup=offsite"}} {
		if _, err := gateway.command(ctx, args...); err != nil {
			return err
		}
	}
	c, err := client.New(client.Config{Gateways: []string{gateway.api}})
	if err != nil {
		return err
	}
	defer c.Close()
	for i := 10; i < n; i += 10 {
		if _, err := c.Snapshots.CloneSnapshot(ctx,
			&api.CloneSnapshotRequest{Name: "vol-00000@base", Volume: fmt.Sprintf("vol-%05d", i)}); err != nil {
			return err
		}
	}
	creating, ctx := errgroup.WithContext(ctx)
	creating.SetLimit(16)
	for i := range n {
		if i%10 != 0 {
			creating.Go(func() error {
				_, err := c.Admin.CreateVolume(ctx,
					&api.CreateVolumeRequest{Name: fmt.Sprintf("vol-%05d", i), SizeBytes: 1 << 30})
				return err
			})
		}
	}
	return creating.Wait()
}

// shareOfCore returns the percentage of a core that a process takes during consoleTime.
func shareOfCore(ctx context.Context, r *running) (float64, error) {
	before, err := process.CPUTime(r.PID())
	if err == nil {
		err = pass(ctx, consoleTime)
	}
	if err != nil {
		return 0, err
	}
	after, err := process.CPUTime(r.PID())
	return 100 * float64(after-before) / float64(consoleTime), err
}

func newBrowser(ctx context.Context) (context.Context, context.CancelFunc) {
	return chromedp.NewContext(ctx, chromedp.WithAllocatorOptions(chromedp.NoSandbox, chromedp.DisableGPU,
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")))
}

// signIn returns what the addresses of all pages begin with.
func signIn(ctx context.Context, gateway *running) (string, error) {
	var link struct{ URL string }
	out, err := gateway.command(ctx, "console", "--json")
	if err == nil {
		err = json.Unmarshal(out, &link)
	}
	if err == nil {
		_, err = loadPage(ctx, link.URL)
	}
	base, _, _ := strings.Cut(link.URL, "#")
	return base + "#/", err
}

// measurePage returns a page's row of the table.
func measurePage(ctx context.Context, gateway *running, page string) (string, error) {
	ctx, end := newBrowser(ctx)
	defer end()
	base, err := signIn(ctx, gateway)
	if err == nil {
		err = pass(ctx, browserSettling)
	}
	if err == nil {
		_, err = chromedp.Call(ctx, network.SetCacheDisabled, network.SetCacheDisabledParams{CacheDisabled: true})
	}
	if err != nil {
		return "", err
	}
	var times, bytes []float64
	for range consoleLoads {
		l, err := loadPage(ctx, base+page)
		if err != nil {
			return "", err
		}
		times, bytes = append(times, l.Milliseconds), append(bytes, l.Bytes)
	}
	slices.Sort(times)
	return fmt.Sprintf("| `#/%s` | %.0f ms | %.0f ms | %.0f KiB |", page, times[len(times)/2], slices.Max(times),
		slices.Max(bytes)/1024), nil
}

func loadPage(ctx context.Context, url string) (l *pageLoad, err error) {
	err = chromedp.Do(ctx, chromedp.Navigate("about:blank"), chromedp.Navigate(url))
	ctx, cancel := context.WithTimeout(ctx, consoleTime)
	defer cancel()
	for err == nil && l == nil {
		if l, err = chromedp.Run(ctx, chromedp.Evaluate[*pageLoad](pageState)); err == nil {
			err = pass(ctx, 10*time.Millisecond)
		}
	}
	if err == nil && l.Problem != "" {
		err = fmt.Errorf("the page has failed: %s", l.Problem)
	}
	return l, err
}
