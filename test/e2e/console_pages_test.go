//go:build e2e || system || long

package e2e

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

// markupName has no blank, slash or colon, which some kinds of names forbid.
const markupName = `<img>"'&amp;<marquee>$(id)?#`

// pageTour uses the console of a server, and checks the effects with commands.
type pageTour struct {
	*consoleTab
	s *process.Role
}

// begin opens a dialog, and fills it with pairs of label and text.
func (p pageTour) begin(button string, fields ...string) {
	p.t.Helper()
	p.press(button)
	p.until("hasForm")
	for i := 0; i < len(fields); i += 2 {
		p.fill(fields[i], fields[i+1])
	}
}

// finish sends the dialog, closes its result if it has one, and returns its command.
func (p pageTour) finish() string {
	p.t.Helper()
	shown := p.submit()
	p.ask("press", "Close")
	return shown
}

func (p pageTour) do(button string, fields ...string) string {
	p.t.Helper()
	p.begin(button, fields...)
	return p.finish()
}

// destroy also checks that nothing happens without the name.
func (p pageTour) destroy(button, name string, fields ...string) {
	p.t.Helper()
	p.begin(button, fields...)
	p.refused("Type", name)
	p.confirm(name)
	p.finish()
}

// advises checks a dialog that only gives a command.
func (p pageTour) advises(button, text string) {
	p.t.Helper()
	p.press(button)
	p.sees(text)
	p.checkCommands()
	p.press("Close")
}

func (p pageTour) prints(command string, texts ...string) {
	p.t.Helper()
	wantAllOf(p.t, p.s.Command(strings.Fields(command)...), texts...)
}

// asViewer visits pages, each of which must show a text and offer no change.
func (p pageTour) asViewer(pages map[string]string) {
	p.t.Helper()
	p.open(consoleLink(p.t, p.s, "--role", "viewer"))
	for path, text := range pages {
		p.visit(path)
		p.sees(text)
		p.readOnly()
	}
	if refusals := p.s.Command("audit", "--kind", "refusal"); strings.Contains(refusals, "List") {
		p.t.Errorf("a viewer's pages fill the audit log:\n%s", refusals)
	}
	p.open(consoleLink(p.t, p.s))
}

// TestConsolePages sets a server up in the browser, looks at it as a viewer, and takes everything down again.
func TestConsolePages(t *testing.T) {
	t.Parallel()
	s := upISCSI(t, "--volume", "db=16M", "--volume", "home.fs=16M", "--tier", "file://"+t.TempDir()).Role
	cluster, err := client.New(client.Config{Gateways: []string{s.API}, Timeout: process.Patience})
	if err != nil {
		t.Fatal(err)
	}
	defer cluster.Close()
	part := func(name string, tour func(pageTour)) {
		t.Run(name, func(t *testing.T) { tour(pageTour{openConsole(t, s), s}) })
	}
	part("stores", pageTour.stores)
	part("iscsi", pageTour.targets)
	part("work", func(p pageTour) { p.files(cluster); p.jobs(cluster); p.scrubbing(); p.forecast() })
	part("notifications", pageTour.channels)
	part("access", pageTour.access)
}

func (p pageTour) stores() {
	p.visit("stores")
	p.begin("Add store", "Name", "far", "URL", "nowhere")
	p.refused("URL", "file://")
	p.fill("URL", "file://"+p.t.TempDir())
	path, _ := newStoreKey(p.t)
	key, err := os.ReadFile(path)
	if err != nil {
		p.t.Fatal(err)
	}
	evaluate[bool](p.t, p.ctx, fmt.Sprintf(`{
		const field = document.querySelector("[name=store_key]"), chosen = new DataTransfer();
		chosen.items.add(new File([%q], "far.key"));
		field.files = chosen.files;
		field.dispatchEvent(new Event("input"));
	}`, key))
	p.shot("store-add")
	p.finish()
	p.do("Change far", "Bandwidth", "50M")
	p.prints("store ls --json", `"encrypted": true`, "52428800")
	p.begin("Test far")
	p.submit()
	p.sees("can list, write and read it")
	p.press("Close")

	p.do("Snapshots db", "Snapshot schedule", "daily:7")
	p.begin("Backups db", "Every", "6h", "Keep", "some")
	p.confirm("db")
	p.refused("Keep", "some")
	p.fill("Keep", "7d")
	p.confirm("db")
	wantAllOf(p.t, p.finish(), "firn volume set db backup=far every=6h keep=7d")
	p.prints("volume show db", "daily:7", "backup=far every=6h keep=7d")
	// A dialog that was left open must not bring back rules that keep less.
	p.sees("keeping 7d")
	p.begin("Backups db", "Every", "8h")
	p.s.Command("volume", "set", "db", "keep=all")
	p.refused("", "changed meanwhile")
	p.press("Cancel")
	p.do("Back up now db")
	p.prints("backup ls far --store-key "+path, "db")
	p.do("Default for new volumes", "Every", "2d")
	p.sees("New volumes are backed up to far every 2d")
	p.sees("Store for cold data")
	p.shot("stores")

	p.asViewer(map[string]string{"stores": "to far every 6h"})
	p.visit("stores")
	p.begin("Remove far")
	p.confirm("far")
	p.refused("", "db")
	p.press("Cancel")
	p.do("Backups db", "Store", "")
	p.do("Default for new volumes", "Store", "")
	process.Until(p.t, "the store's last user to end", func() bool {
		return strings.Contains(p.s.Command("store", "ls", "--json"), `"used_by": []`)
	})
	p.destroy("Remove far", "far")
	p.sees("No store yet")
}

func (p pageTour) targets() {
	s := &iscsiServer{Role: p.s, t: p.t}
	login := iscsitest.Login{Initiator: hostA, Target: iqn + "vms", User: markupName, Secret: "the-second-secret"}
	p.visit("iscsi")
	p.begin("Create account", "Name", markupName, "Secret", "short")
	p.refused("Secret", "12")
	p.fill("Secret", "the-first-secret")
	if shown := p.finish() + p.do("Change secret "+markupName, "Secret", login.Secret); strings.Contains(shown, "the-") {
		p.t.Errorf("a command has the secret: %s", shown)
	}
	p.do("Create target", "Name", "VMs")
	p.sees("Nobody, until a rule allows it")
	p.begin("Add LUN", "Volume", "missing")
	p.refused("Volume", "missing")
	p.fill("Volume", "db")
	p.finish()
	p.begin("Add rule")
	p.refused("Initiator", "whom the rule is about")
	p.fill("Initiator", hostA)
	p.fill("Network", "here")
	p.refused("Network", "here")
	p.fill("Network", "")
	p.fill("LUNs", "0")
	p.finish()
	p.do("Assign account")
	wantLUNs(p.t, s.mustEnter(login), 0)
	p.do("Turn redirect on")
	p.sees("redirects")
	p.shot("iscsi-target")
	p.visit("iscsi")
	p.sees(hostA)
	p.shot("iscsi")

	p.asViewer(map[string]string{"iscsi": markupName, "iscsi/vms": "LUN 0"})
	p.visit("iscsi/vms")
	p.do("End " + hostA)
	p.sees("No initiator is logged in")
	p.do("Add rule", "Let in any", "true")
	p.do("Remove " + hostA + " from anywhere")
	p.do("Remove any initiator from anywhere")
	p.do("Unassign " + markupName)
	p.do("Turn CHAP off")
	p.destroy("Remove LUN 0", "db", "Also if", "true")
	p.prints("iscsi target show vms --json", `"luns": []`, `"rules": []`, `"chap": false`)
	p.destroy("Remove target", "vms", "Also if", "true")
	p.sees("No target yet")
	p.destroy("Remove "+markupName, markupName)
	p.sees("No accounts")
}

func (p pageTour) files(cluster *client.Client) {
	if _, err := cluster.Files.ReportFileServer(p.t.Context(), &api.ReportFileServerRequest{Volume: "home.fs",
		Server: &api.FileServer{Addr: process.Addr(p.t), Host: markupName, Role: api.FilesServing, Tenure: 1,
			SizeBytes: 16 << 20, FreeBytes: 4 << 20, Hosts: 3}}); err != nil {
		p.t.Fatal(err)
	}
	p.visit("files")
	p.sees(markupName)
	p.shot("files")
	p.advises("How to create one", "firn fs create home 100G")
	p.advises("Serve home", "firn fs serve home")
	p.advises("Mount home", "firn fs mount home /mnt/home")
	p.begin("Grow home", "Size", "8M")
	p.refused("Size", "cannot shrink")
	p.fill("Size", "32M")
	p.confirm("home")
	p.finish()
	p.prints("fs ls", "32M")

	p.asViewer(map[string]string{"files": "home"})
	p.visit("files")
	p.do("Remove home")
	p.sees("No file system yet")
	p.prints("trash ls", "home.fs")
}

func (p pageTour) channels() {
	var got atomic.Int32
	hook := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer sesame" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		got.Add(1)
	}))
	p.t.Cleanup(hook.Close)
	p.visit("notifications")
	p.begin("Add channel", "Name", "ops", "Kind", "webhook", "URL", hook.URL+"/hidden")
	p.refused("URL", "401")
	p.fill("Password or token", "sesame")
	shown := p.finish()
	p.do("Test ops")
	if got.Load() < 2 || strings.Contains(shown, "sesame") {
		p.t.Errorf("%d messages have arrived after %s", got.Load(), shown)
	}
	p.begin("Add channel", "Name", "post", "URL", "smtp://"+process.Addr(p.t), "To", "a@example.com, b@example.com",
		"Delay", "90min", "Send no test", "true")
	p.shot("channel-add")
	p.finish()
	p.sees("a@example.com, b@example.com")
	p.sees("that last 1min")
	p.lacks("hidden")
	p.shot("notifications")

	p.asViewer(map[string]string{"notifications": "webhook"})
	p.visit("notifications")
	p.destroy("Remove ops", "ops")
	p.lacks("webhook")
}

func (p pageTour) access() {
	p.visit("access")
	p.do("Add grant", "Who", markupName, "Role", "use", "Volumes", "d*")
	p.do("Revoke somebody", "Who", "host-7")
	p.do("Change mode", "Mode", "report")
	p.prints("access ls", markupName, "host-7", "mode: report")
	p.begin("Check access", "Who", markupName, "Wants to", "write", "Volume", "db")
	p.submit()
	p.sees("Allowed")
	p.press("Close")
	p.shot("access")

	p.press("Tokens")
	p.begin("Create token", "Name", "team")
	p.submit()
	p.sees("firn_token_")
	p.press("Close")
	p.do("Grant team", "Role", "owner", "Volumes", "db")
	p.sees("owner for db")
	p.shot("tokens")
	p.press("Clients")
	p.sees("No machine has joined")
	p.press("Quotas")
	p.do("Add quota", "Volumes", "d*", "Limit", "1G", "Do not count", "true")
	wantAllOf(p.t, p.do("Change d*", "Limit", "2G", "Do not count", "false"), "'d*' 2G --without-snapshots=false")
	p.sees("of 2 GiB")
	p.shot("quotas")
	p.audit()

	p.asViewer(map[string]string{"access": "d*", "audit": "Only admins"})
	p.visit("access?tab=quotas")
	p.do("Lift d*")
	p.sees("No quotas")
	p.press("Tokens")
	p.destroy("Remove team", "team")
	p.sees("No tokens")
	p.press("Grants")
	p.do("Take back " + markupName + " as use for d*")
	p.lacks(markupName)
	p.do("Let in again host-7")
	p.sees("Nobody is shut out")
	p.destroy("Change mode", "enforce", "Mode", "enforce")
	p.sees("without a grant is refused")
}

func (p pageTour) jobs(cluster *client.Client) {
	job := &api.Job{Id: block.FormatUUID(block.NewUUID()), Kind: "export", Volume: "db", Target: markupName,
		Done: 4 << 20, Total: 16 << 20, LeftSeconds: 600}
	report := func() string { // a job that is silent for 30 s fails until its next report
		now, err := cluster.Jobs.ReportJob(p.t.Context(), job)
		if err != nil {
			p.t.Fatal(err)
		}
		return now.State
	}
	report()
	p.visit("jobs")
	process.Until(p.t, "the job's progress", func() bool {
		return report() == api.JobRunning && p.ask("sees", "4 MiB of 16 MiB · 10 min left") == ""
	})
	p.shot("jobs")
	p.asViewer(map[string]string{"jobs": markupName, "servers": "server-1"})
	report()
	p.visit("jobs")
	p.begin("Stop export of db")
	report()
	p.finish()
	if state := report(); state != api.JobCanceled {
		p.t.Errorf("the job is %s", state)
	}
}

func (p pageTour) scrubbing() {
	p.visit("servers?tab=scrubbing")
	p.do("Pause all disks")
	p.prints("disk scrub", "paused")
	p.shot("scrubbing")
	p.do("Resume all disks")
	p.lacks("paused")
	p.do("Scrub now all disks")
}

// forecast adds to the gateway's answer what it would know after a day.
func (p pageTour) forecast() {
	evaluate[bool](p.t, p.ctx, `{
		const real = fetch;
		window.fetch = async (path, options) => {
			const response = await real(path, options);
			if (path !== "/v1/summary" || !response.ok) return response;
			const summary = await response.json(), full_in_seconds = 9 * 86400;
			const disks = summary.disks.map((d) =>
				({...d, observed_seconds: 86400, growth_bytes_per_day: 1 << 30, full_in_seconds}));
			return Response.json({...summary, disks, full_in_seconds});
		};
		true;
	}`)
	p.press("Disks")
	p.sees("in 9 days\nat the pace of the last 24 h")
	p.sees("+1 GiB a day")
	p.shot("forecast")
}

func (p pageTour) audit() {
	p.s.Command("snapshot", "create", "db@audited")
	p.visit("audit")
	p.sees("<marquee>")
	p.shot("audit")
	p.fill("Volume", "db")
	p.fill("Kind", "change")
	p.fill("Within", "a day")
	p.lacks("CreateToken")
	p.sees("db@audited")
	p.shows(".command", "--volume db --kind change --since 1d")
	p.checkCommands()
}

// ownLoopback returns an address for the fixed ports of a server, which no other test uses.
func ownLoopback(t *testing.T) string {
	n := netip.MustParseAddrPort(process.Addr(t)).Port()
	return fmt.Sprintf("127.77.%d.%d", n>>8, n&255)
}
