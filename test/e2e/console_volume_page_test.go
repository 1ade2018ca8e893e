//go:build e2e || system || long

package e2e

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// shows waits until an element that matches a selector has a text.
func (c *consoleTab) shows(selector, text string) {
	c.t.Helper()
	await(c.t, c.ctx, selector+" with "+text,
		fmt.Sprintf(`[...document.querySelectorAll(%q)].some((e) => e.textContent.includes(%q))`, selector, text))
}

func patternAt(t *testing.T, s *process.Role, volume, verb string, pattern int) {
	t.Helper()
	args := []string{"-f", "raw", "-c", fmt.Sprintf("%s -P %d 8M 2M", verb, pattern), s.URI(volume)}
	if verb == "read" {
		args = append([]string{"-r"}, args...)
	}
	process.Run(t, "qemu-io", args...)
}

// TestConsoleTimeLine goes back to the points of a volume's time line, and checks the data each time.
func TestConsoleTimeLine(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "db=256M")
	patternAt(t, s, "db", "write", 1)
	s.Command("store", "add", "offsite", "file://"+t.TempDir())
	s.Command("backup", "db", "offsite")
	patternAt(t, s, "db", "write", 2)
	c := openConsole(t, s)
	c.visit("volumes/db")
	c.press("Take snapshot")
	c.fill("Name", "<img src=x>")
	c.refused("Name", "<img src=x>")
	c.fill("Name", "monday")
	c.submitAs("firn snapshot create db@monday")
	patternAt(t, s, "db", "write", 3)

	c.press("Clone", "monday")
	c.fill("Name", "db")
	c.refusedLike(s, "Name")
	c.fill("Name", "trial")
	c.submitAs("firn volume clone db@monday trial")
	patternAt(t, s, "trial", "read", 2)
	c.shows(".family li li", "trial from @monday")

	c.shows(".timeline", "in offsite")
	c.press(evaluate[string](t, c.ctx, `document.querySelector("[aria-label^=Restore]").ariaLabel`))
	s.Command(firnCalls(strings.Replace(c.submit(), "db-restored", "by-command", 1))[0]...)
	patternAt(t, s, "db-restored", "read", 1)
	patternAt(t, s, "by-command", "read", 1)

	c.press("Revert", "monday")
	c.submitAs("firn volume revert db@monday")
	patternAt(t, s, "db", "read", 2)
	c.shows(".timeline", "before-revert-")
	s.Settled()
	patternAt(t, s, regexp.MustCompile(`db@before-revert-\d+`).FindString(s.Command("job", "ls", "--all", "--json")),
		"read", 3)
	if jobs := s.Command("job", "ls", "--all", "--json"); !strings.Contains(jobs, "db@monday") {
		t.Errorf("the job does not name its snapshot: %s", jobs)
	}
	c.shot("volume")

	c.press("trial")
	c.sees("shares the rest with db@monday")
	c.press("Flatten")
	c.confirm("trial")
	c.submitAs("firn volume flatten trial")
	c.sees("No clones")
	c.visit("volumes/db")
	c.press("Delete", "monday")
	c.confirm("monday")
	c.submitAs("firn snapshot rm db@monday")
	c.lacks("monday")
	c.press("Schedule backups")
	c.submit()
	c.sees("to offsite, every")

	c.open(consoleLink(t, s, "--role", "viewer"))
	c.visit("volumes/db")
	c.shows(".timeline", "in offsite")
	c.readOnly()
}

// TestConsoleVolumeInUse looks at a volume that a host uses through another gateway.
func TestConsoleVolumeInUse(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", t.TempDir()+"=1G", "--tier", "file://"+t.TempDir())
	near, far := process.Gateway(t, etcd, t.TempDir(), "near"), process.Gateway(t, etcd, t.TempDir(), "far")
	far.Command("volume", "create", "db", "256M")
	const host = `<img/src=x>`
	dialDevice(t, far.NBD, client.Options{Export: "db", Host: wire.Host{Name: host},
		Session: wire.Session{ID: [16]byte{1}, Incarnation: 1}}, 1)
	patternAt(t, far, "db", "write", 1)
	far.Command("cache", "warm", "db")
	c := openConsole(t, near)
	c.visit("volumes/db")
	c.shows("#users", host)
	process.Until(t, "the other gateway's cache on the map", func() bool {
		far.Command("cache", "warm", "db") // it is dropped if the gateway loses its lease
		return evaluate[bool](t, c.ctx, `document.querySelector("[data-place=memory] strong")?.innerText === "2 MiB"`)
	})
	c.shows("[data-place=disk]", "2 MiB")
	c.press("Offload")
	c.submitAs("firn tier now db")
	c.shows("[data-place=store]", "2 MiB")
	c.press("Recall")
	c.submitAs("firn tier recall db")

	c.press("Detach")
	c.refused("", "client")
	c.press("Cancel")
	c.press("Release")
	c.confirm("db")
	c.submitAs("firn volume release db")
	c.lacks(host)
	process.Until(t, "the first sample of activity", func() bool {
		c.visit("trash") // an open page asks rarely about a volume without hosts
		c.visit("volumes/db")
		c.lacks("Loading")
		return c.ask("sees", "99th percentile") == ""
	})
	c.shot("volume-in-use")
	far.Command("detach", "db")
	c.press("Warm")
	c.submitAs("firn cache warm db")
	c.sees("copies at gateway near")
}
