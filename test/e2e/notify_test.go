//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/test/process"
)

// webhookInbox notes each request as "PATH", and its problems as "+CODE" and "-CODE".
type webhookInbox struct {
	*httptest.Server
	t      *testing.T
	lines  process.Output
	broken atomic.Bool
}

func newWebhookInbox(t *testing.T) *webhookInbox {
	in := &webhookInbox{t: t}
	in.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if in.broken.Load() {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		var m struct{ Begun, Ended []struct{ Code string } }
		_ = json.NewDecoder(r.Body).Decode(&m) // a heartbeat has no body
		fmt.Fprintln(&in.lines, r.URL.Path)
		for _, p := range m.Begun {
			fmt.Fprintln(&in.lines, "+"+p.Code)
		}
		for _, p := range m.Ended {
			fmt.Fprintln(&in.lines, "-"+p.Code)
		}
	}))
	t.Cleanup(in.Close)
	return in
}

func (in *webhookInbox) await(line string) {
	in.t.Helper()
	process.Until(in.t, line, func() bool { return strings.Contains(in.lines.String(), line+"\n") })
}

// TestNotifications follows a problem past a broken webhook and a change of the sender, and then starts a gateway
// without etcd. The tests of control/notify count the messages.
func TestNotifications(t *testing.T) {
	t.Parallel()
	dir, in := t.TempDir(), newWebhookInbox(t)
	etcd, url := process.Etcd(t, filepath.Join(dir, "etcd"))
	a := process.Gateway(t, url, dir, "a")
	in.broken.Store(true)
	add := []string{"notify", "add", "ops", in.URL + "/xyzzy", "--delay", "1s"}
	if r := process.Try(t, process.Firn, append(add, "--api", a.API)...); r.Exit == 0 ||
		!strings.Contains(r.Stderr, "502") {
		t.Errorf("a webhook that fails: %+v", r)
	}
	a.Command(append(add, "--no-test")...)
	process.Until(t, "the failure in health", func() bool {
		return strings.Contains(process.Try(t, process.Firn, "health", "--api", a.API).Stdout, "channel ops fail")
	})
	process.Until(t, "the failure in etcd", func() bool {
		return strings.Contains(a.Command("notify", "ls"), "waiting: the server")
	})
	if shown := a.Command("notify", "ls") + a.Command("notify", "ls", "--json") + a.Command("audit", "--json") +
		a.Stderr.String(); strings.Contains(shown, "xyzzy") {
		t.Error(shown)
	}
	b := process.Gateway(t, url, dir, "b")
	if err := a.Stop(); err != nil {
		t.Fatal(err)
	}
	in.broken.Store(false)
	b.Command("notify", "test")
	b.Command("notify", "add", "alive", in.URL+"/alive", "--kind", "heartbeat", "--every", "1s", "--no-test")
	in.await("/alive")
	in.await("+no_nodes")
	process.Node(t, url, 1, "--disk", filepath.Join(dir, "node")+"=1G")
	in.await("-no_nodes")

	if err := b.Stop(); err != nil {
		t.Fatal(err)
	}
	etcd.Kill()
	b.Process.Again()
	in.await("+etcd_unavailable")
	etcd.Again()
	in.await("-etcd_unavailable")
}

// TestBundle plants secrets and data, and looks for them in the bundles of a live and of a dead cluster.
func TestBundle(t *testing.T) {
	t.Parallel()
	dir, in := t.TempDir(), newWebhookInbox(t)
	write := func(name, text string) string {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}
	data, secret, key := filepath.Join(dir, "data"), write("secret", "xyzzy-xyzzy-xyzzy"), filepath.Join(dir, "key")
	s := process.Up(t, data, "--iscsi", process.Addr(t))
	s.Command("volume", "import", write("image", strings.Repeat("xyzzy...", 1<<17)), "planted", "--format", "raw")
	s.Command("iscsi", "account", "create", "host", "--secret-file", secret)
	s.Command("notify", "add", "ops", in.URL+"/xyzzy", "--user", "xyzzy", "--secret-file", secret)
	process.Run(t, process.Firn, "store-key", "new", key)
	s.Command("store", "add", "offsite", "file://"+t.TempDir(), "--store-key", key)
	words := strings.Fields(process.Run(t, "cat", key))
	storeKey := words[len(words)-1]
	token := strings.TrimSpace(s.Command("token", "create", "ci"))
	write("journalctl", "#!/bin/sh\necho a line of the log "+token+" "+storeKey+" $AWS_SECRET_ACCESS_KEY\n")
	config := write("up.yaml", "# xyzzy\njoin: xyzzy\ntier: s3://id:xyzzy@bucket\n")
	bundle := func(name string) process.Result {
		return process.Try(t, "env", "PATH="+dir, "AWS_SECRET_ACCESS_KEY=xyzzy-of-s3", process.Firn, "doctor",
			"--api", s.API, "--http", s.HTTP, "--nbd", s.NBD, "--disk", data, "--config", config,
			"--bundle", filepath.Join(dir, name))
	}
	search := func(name string, wanted ...string) {
		t.Helper()
		if r := bundle(name); r.Exit != 0 || !strings.Contains(r.Stdout, name) {
			t.Fatalf("%+v", r)
		}
		text := process.Run(t, "tar", "-xzOf", filepath.Join(dir, name))
		for _, secret := range []string{"xyzzy", token, storeKey, "PRIVATE KEY"} {
			if strings.Contains(text, secret) {
				t.Errorf("%s has %s", name, secret)
			}
		}
		for _, want := range append(wanted, "findings", "a line of the log", "MemTotal", "@bucket", "node-1") {
			if !strings.Contains(text, want) {
				t.Errorf("%s lacks %s, and ends with\n%s", name, want, text[max(0, len(text)-2000):])
			}
		}
	}
	search("live.tgz", `"planted"`, `"offsite"`, `"webhook"`, "# TYPE firn_")
	if r := bundle("secret"); r.Exit == 0 || !strings.HasPrefix(process.Run(t, "cat", secret), "xyzzy") {
		t.Errorf("a file that exists: %+v", r)
	}
	s.Kill()
	search("dead.tgz", "cluster/status.json is missing")
}
