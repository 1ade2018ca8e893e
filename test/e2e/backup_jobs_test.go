//go:build e2e || system || long

package e2e

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// cancelJob waits until `firn job ls` has a line that matches, and cancels that job.
func (b *backedUp) cancelJob(line string) {
	b.t.Helper()
	var found []string
	process.Until(b.t, "a job like "+line, func() bool {
		found = regexp.MustCompile(`(?m)^([0-9a-f]{8}) +` + line).FindStringSubmatch(b.Command("job", "ls"))
		return found != nil
	})
	b.Command("job", "cancel", found[1])
}

// canceled runs a command whose requests of that kind hang, and cancels its job. It returns the standard error.
func (b *backedUp) canceled(method, text, job string, args ...string) string {
	b.t.Helper()
	over := make(chan struct{})
	defer close(over)
	defer b.on(method, text, func(http.ResponseWriter, *http.Request, http.Handler) { <-over })()
	p := process.Launch(b.t, process.Firn, append(args, "--api", b.API)...)
	b.cancelJob(job)
	<-p.Ended()
	said := p.Stderr.String()
	if !strings.Contains(said, "`firn job cancel` has stopped") {
		b.t.Errorf("%v: %s", args, said)
	}
	return said
}

// TestBackupJobs: backups and restores are listed as jobs, stop when those are canceled, and can be resumed.
func TestBackupJobs(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	b.Command("volume", "create", "empty", "8M")
	said := b.canceled("PUT", "/0/2-", `backup +vm1, s3://`, "backup", "--all", b.url)
	if !strings.Contains(said, "1 of 2 volumes are not backed up") {
		t.Errorf("the other volume was to get its backup: %s", said)
	}
	b.Settled()
	if out := b.Command("snapshot", "ls"); strings.Contains(out, "vm1") {
		t.Errorf("the canceled backup has left its snapshot:\n%s", out)
	}
	b.Command("backup", "vm1", b.url)

	restore := []string{"restore", b.url, "vm1", "--name", "back"}
	b.canceled("GET", "/0/2-", `restore +back, s3://.* running +\S+ of 12`, restore...)
	process.Until(t, "the client to leave", func() bool {
		return strings.Contains(b.Command("volume", "show", "back.part", "--json"), `"clients": 0`)
	})
	b.Command(append(restore, "--resume")...)
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", b.file, b.URI("back"))

	file := filepath.Join(t.TempDir(), "back.raw")
	b.canceled("GET", "/0/2-", `restore +vm1, .*back.raw`, "restore", b.url, "vm1", "--to", file)
	b.Command("restore", b.url, "vm1", "--to", file, "--resume")
	process.Run(t, "cmp", file, b.file)

	b.Settled()
	out := b.Command("job", "ls", "--all")
	if n := regexp.MustCompile(`(?m)^\w{8} .* done `).FindAllString(out, -1); len(n) != 5 {
		t.Errorf("an import, two backups and two restores are done:\n%s", out)
	}
}

// TestImportJob cancels an import that waits for its input. A mark, not the name, tells its volume from a user's.
func TestImportJob(t *testing.T) {
	t.Parallel()
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir())}
	disk := filepath.Join(t.TempDir(), "disk.raw")
	image(t, disk, 8<<20, 11)
	data, err := os.ReadFile(disk)
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), process.Firn, "volume", "import", "-", "vm", "--size", "16M", "--format",
		"raw", "--api", b.API)
	var said strings.Builder
	cmd.Stdout, cmd.Stderr = io.Discard, &said
	in, err := cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err == nil {
		_, err = in.Write(data[:4<<20])
	}
	if err != nil {
		t.Fatal(err)
	}
	b.cancelJob(`import +vm, - +running +4M of 16M`)
	if err := cmd.Wait(); cmd.ProcessState.ExitCode() != 130 || !strings.Contains(said.String(), "--resume") {
		t.Errorf("a canceled import: %v: %s", err, &said)
	}

	b.Command("volume", "create", "db.part", "8M")
	if out := b.Command("volume", "ls"); strings.Count(out, "unfinished") != 1 ||
		!regexp.MustCompile(`vm\.part .*unfinished`).MatchString(out) {
		t.Errorf("only vm.part is unfinished:\n%s", out)
	}
	b.fails(4, "an interrupted import may have left", "volume", "import", disk, "vm")
	b.fails(4, "not marked as unfinished", "volume", "import", disk, "db")
	b.Command("volume", "create", "mine.part", "8M")
	qemuIO(t, b.URI("mine.part"), "write -P 9 7M 4k")
	process.Until(t, "the client to leave", func() bool {
		return strings.Contains(b.Command("volume", "show", "mine.part", "--json"), `"clients": 0`)
	})
	b.fails(4, "has other data", "volume", "import", disk, "mine", "--resume")
	qemuIO(t, b.URI("mine.part"), "read -P 0 0 7M", "read -P 9 7M 4k")
	b.Command("volume", "import", disk, "db", "--resume") // as for what an older release has left
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", disk, b.URI("db"))
}
