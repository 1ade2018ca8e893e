//go:build e2e || system || long

package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"firn.io/firn/test/process"
)

// refusedLike checks that a field is marked with the words in which the dialog's command fails.
func (c *consoleTab) refusedLike(s *process.Role, label string) {
	c.t.Helper()
	c.refused(label, "")
	got := process.Try(c.t, process.Firn, append(firnCalls(c.ask("commands"))[0], "--api", s.API)...)
	if fault := c.ask("faultAt", label); !strings.Contains(strings.ReplaceAll(got.Stderr, "`", ""), fault) {
		c.t.Errorf("field %s says %q, and the command %q", label, fault, got.Stderr)
	}
}

// submitAs submits a dialog that must show the given command.
func (c *consoleTab) submitAs(want string) {
	c.t.Helper()
	if got := c.submit(); got != want {
		c.t.Errorf("the dialog shows %q, want %q", got, want)
	}
}

func (c *consoleTab) chooseFile(name string, content []byte) {
	c.t.Helper()
	path := filepath.Join(c.t.TempDir(), name)
	if err := os.WriteFile(path, content, 0o600); err != nil {
		c.t.Fatal(err)
	}
	browse(c.t, c.ctx, chromedp.SetUploadFiles(chromedp.CSS("input[type=file]"), []string{path}))
	await(c.t, c.ctx, "the file in the command", `!document.querySelector(".same").innerText.includes("FILE")`)
}

func volumeShows(t *testing.T, s *process.Role, name string, wants ...string) {
	t.Helper()
	got := strings.Join(strings.Fields(s.Command("volume", "show", name)), " ")
	for _, want := range wants {
		if !strings.Contains(got, want) {
			t.Errorf("volume %s lacks %q: %s", name, want, got)
		}
	}
}

// TestConsoleVolumes leads volumes from an empty cluster to the trash.
func TestConsoleVolumes(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--iscsi", process.Addr(t))
	c := openConsole(t, s)
	for _, step := range []func(*consoleTab, *process.Role){
		consoleCreates, consoleUploads, consoleChanges, consoleRemoves, consoleOnlyShows, consoleEmptiesTrash,
	} {
		step(c, s)
	}
}

func consoleCreates(c *consoleTab, s *process.Role) {
	c.sees("Create your first volume")
	c.shot("empty")
	evaluate[bool](c.t, c.ctx, `document.querySelector(".empty .primary").focus(); true`)
	browse(c.t, c.ctx, chromedp.KeyEvent(kb.Enter))
	c.until("hasForm")
	browse(c.t, c.ctx, chromedp.KeyEvent("db"+kb.Tab+"64M"+kb.Enter))
	await(c.t, c.ctx, "the end of the dialog", `!document.querySelector("dialog")`)
	volumeShows(c.t, s, "db", "size 64M")

	c.visit("volumes")
	c.press("Create volume")
	c.refused("Name", "required")
	c.fill("Name", "db")
	for _, size := range []string{"lots", "1000", "0"} {
		c.fill("Size", size)
		c.refusedLike(s, "Size")
	}
	c.fill("Size", "32M")
	c.refusedLike(s, "Name")
	c.fill("Name", `<img src=x>'s`)
	c.refusedLike(s, "Name")
	c.shot("create")
	c.fill("Name", "web")
	c.fill("Replicas", "3")
	c.refusedLike(s, "Replicas")
	c.fill("Replicas", "1")
	c.fill("Quota", "16M")
	c.submitAs("firn volume create web 32M --replicas 1 --quota 16M")
	volumeShows(c.t, s, "web", "size 32M", "quota 16M")
}

func consoleUploads(c *consoleTab, s *process.Role) {
	content := bytes.Repeat([]byte("firn"), 1<<18)
	c.press("Upload image")
	c.chooseFile("my disk.raw", content)
	c.fill("Name", "db")
	c.refused("Name", "there is a volume db already")
	c.fill("Name", "vm")
	c.shot("upload")
	c.submitAs("firn volume import './my disk.raw' vm --format raw")

	c.press("Attach", "vm")
	c.sees("iscsiadm -m discovery -t st -p " + s.ISCSI)
	c.shot("attach")
	_, options, _ := strings.Cut(c.checkCommands(), "-blockdev ")
	options, _, _ = strings.Cut(options, " ")
	copied := filepath.Join(c.t.TempDir(), "copy")
	process.Run(c.t, "qemu-img", "convert", "--image-opts", options, copied)
	if got, err := os.ReadFile(copied); !bytes.Equal(got, content) {
		c.t.Errorf("with %s, QEMU does not read what was uploaded: %v", options, err)
	}
	browse(c.t, c.ctx, chromedp.KeyEvent(kb.Escape))
	await(c.t, c.ctx, "the focus to return", `document.activeElement.ariaLabel == "Attach vm"`)
}

func consoleChanges(c *consoleTab, s *process.Role) {
	c.press("Grow", "db")
	c.fill("New size", "1M")
	c.refusedLike(s, "New size")
	c.fill("New size", "128M")
	c.submitAs("firn volume resize db 128M")

	c.fill("Select db", "true")
	c.fill("Find a volume", "WE")
	c.sees("1 of 3 volumes")
	c.fill("Select web", "true")
	c.sees("1 not shown here")
	c.fill("Find a volume", "")
	c.press("Grow", "selected volumes")
	c.fill("New size", "+32M")
	c.submitAs("firn volume resize db +32M\nfirn volume resize web +32M")
	c.press("Change", "selected volumes")
	c.fill("Snapshot schedule", "often")
	c.refusedLike(s, "Snapshot schedule")
	c.fill("Snapshot schedule", "yearly:2")
	c.fill("IOPS limit", "2000")
	c.shot("change")
	c.submitAs("firn volume set db web snapshots=yearly:2 iops=2000")
	volumeShows(c.t, s, "db", "size 160M", "iops=2000", "quota -", "yearly:2")
	volumeShows(c.t, s, "web", "size 64M", "iops=2000", "quota 16M")
	c.shot("volumes")

	c.visit("volumes/vm")
	c.press("Rename")
	c.fill("New name", "db")
	c.refusedLike(s, "New name")
	c.fill("New name", "guest")
	c.submitAs("firn volume rename vm guest")
	await(c.t, c.ctx, "the page of the new name", `document.querySelector("h1").innerText == "guest"`)
}

func consoleRemoves(c *consoleTab, s *process.Role) {
	s.Command("volume", "create", "old", "8M")
	c.visit("volumes")
	c.press("Remove", "old")
	c.fill("Delete at once", "true")
	c.refused("Type old to confirm", "Type old")
	c.shot("remove")
	// The name passes to another volume, which the dialog does not mean.
	s.Command("volume", "rename", "old", "base")
	s.Command("volume", "create", "old", "16M")
	c.confirm("old")
	c.refused("", "old")
	volumeShows(c.t, s, "old", "size 16M")
	c.press("Cancel")

	s.Command("volume", "create", "scratch", "8M")
	s.Command("snapshot", "create", "base@one")
	s.Command("volume", "clone", "base@one", "twin")
	c.visit("volumes")
	c.sees("shared with its parent")
	c.press("Remove", "scratch")
	c.fill("Delete at once", "true")
	c.confirm("scratch")
	c.submitAs("firn volume rm scratch --now")
	c.lacks("scratch")

	c.fill("Select base", "true")
	c.fill("Select old", "true")
	c.press("Remove", "selected volumes")
	c.refused("", "1 of 2 volumes failed:\nbase: ")
	c.press("Cancel")
	c.fill("Select twin", "true")
	c.press("Remove", "selected volumes")
	c.submitAs("firn volume rm base twin")
	c.lacks("selected")
}

func consoleOnlyShows(c *consoleTab, s *process.Role) {
	c.open(consoleLink(c.t, s, "--role", "viewer"))
	for _, page := range []string{"", "trash", "volumes"} {
		c.visit(page)
		await(c.t, c.ctx, "buttons", `!!document.querySelector("[data-changes]")`)
		c.readOnly()
	}
	c.press("Attach", "db")
	c.sees("sudo firn attach db --gateway " + s.NBD)
	c.open(consoleLink(c.t, s))
}

func consoleEmptiesTrash(c *consoleTab, s *process.Role) {
	c.visit("trash")
	c.shot("trash")
	c.press("Restore", "old")
	c.fill("Name", "db")
	c.refusedLike(s, "Name")
	c.fill("Name", "back")
	c.submit()
	volumeShows(c.t, s, "back", "size 16M")
	c.press("Delete", "twin")
	c.confirm("twin")
	c.submit()
	c.lacks("twin")

	c.press("Empty the trash")
	c.confirm("empty")
	s.Command("volume", "rm", "back", "--yes")
	c.submitAs("firn trash empty")
	if got := s.Command("trash", "ls"); strings.Contains(got, "base") || !strings.Contains(got, "back") {
		c.t.Errorf("the trash should keep only what the dialog has not listed: %s", got)
	}
}

// TestConsoleKeepsForms checks that what was typed outlives refreshes, the gateway and the session.
func TestConsoleKeepsForms(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "second=8M")
	c := openConsole(t, s)
	c.visit("volumes?q=s")
	c.fill("Select second", "true")
	c.fill("Find a volume", "s ")
	evaluate[bool](t, c.ctx, `document.activeElement.setSelectionRange(0, 1); true`)
	s.Command("volume", "create", "first", "8M")
	c.shows("tbody", "first")
	got := evaluate[string](t, c.ctx, `[document.activeElement.value, document.activeElement.selectionEnd,
		document.querySelector("tbody :checked").ariaLabel].join()`)
	if want := "s ,1,Select second"; got != want {
		t.Errorf("after a refresh: %q, want %q", got, want)
	}

	c.press("Create volume")
	c.fill("Name", "survivor")
	c.fill("Size", "24M")
	s.Kill()
	c.refused("", "The gateway does not answer")
	c.sees("The console keeps trying")
	c.shot("gateway-away")
	s = s.Again()
	c.lacks("The console keeps trying")

	s.Command("console", "--sign-out-all")
	c.sees("Your session has ended")
	browse(t, c.ctx, chromedp.KeyEvent(kb.Escape+kb.Escape))
	c.shot("expired")
	evaluate[string](t, c.ctx, fmt.Sprintf("location.href = %q", consoleLink(t, s)))
	await(t, c.ctx, "the new session", `!document.querySelector("#signin")`)
	c.submitAs("firn volume create survivor 24M")
	volumeShows(t, s, "survivor", "size 24M")

	c.press("Sign out")
	c.until("signedOut")
	c.shot("sign-in")
	c.fill("Link or token", consoleLink(t, s))
	c.press("Sign in")
	c.sees("survivor")
}
