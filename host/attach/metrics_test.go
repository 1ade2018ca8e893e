package attach

import (
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"

	"firn.io/firn/nbd/attach"
)

// TestPagesOfAnAttachment checks that a device without connections is reported as not ready, and
// that its metrics are served.
func TestPagesOfAnAttachment(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_, port, _ := net.SplitHostPort(l.Addr().String())
	l.Close()
	// Use an address of our own, so that nobody else can get the port there meanwhile.
	addr := net.JoinHostPort("127.84.7.3", port)
	summary := func(w http.ResponseWriter, problem error) { io.WriteString(w, "summary: "+problem.Error()) }
	stop, err := (&deviceAttachment{log: slog.New(slog.DiscardHandler),
		options: Options{HTTP: addr, Summary: summary}}).serveHTTP(&attach.Device{}, false)
	if err != nil {
		t.Fatal(err)
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for page, want := range map[string]string{"healthz": "ok", "readyz": "the device has no connection",
		"metrics": "\nfirn_attach_connections{", "": "summary: the device has no connection"} {
		r, err := client.Get("http://" + addr + "/" + page)
		if err != nil {
			t.Fatal(err)
		}
		text, err := io.ReadAll(r.Body)
		r.Body.Close()
		if err != nil || !strings.Contains(string(text), want) {
			t.Errorf("/%s says %q, %v; want %q", page, text, err, want)
		}
	}
	stop()
	if _, err := client.Get("http://" + addr + "/healthz"); err == nil {
		t.Error("the pages outlive the attachment")
	}
}

// TestPagesCostNoDevice checks what happens if the address for the pages is in use. A new device is
// refused. A device that was taken over may be mounted, so it is kept, without pages.
func TestPagesCostNoDevice(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	a := &deviceAttachment{log: slog.New(slog.DiscardHandler), options: Options{HTTP: l.Addr().String()}}
	if _, err := a.serveHTTP(&attach.Device{}, false); err == nil {
		t.Error("no error for a new device")
	}
	stop, err := a.serveHTTP(&attach.Device{}, true)
	if err != nil {
		t.Fatalf("a device that was taken up would be disconnected: %v", err)
	}
	stop()
}
