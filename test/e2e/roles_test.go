//go:build e2e || system || long

package e2e

import (
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

func TestEachRoleRunsItsCommands(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s, root := process.Up(t, dir+"/data", "--volume", "theirs=1M", "--volume", "golden=1M"), newPerson(t)
	people := map[string]person{}
	for _, grant := range []string{"owner my-*", "backup my-*", "use my-*", "read my-*", "viewer *"} {
		role, _, _ := strings.Cut(grant, " ")
		people[role] = newPerson(t, root.issues(s, role))
		root.gets(s, "access grant "+role+" "+grant, 0, "")
	}
	for _, line := range []string{"access grant owner read golden", "access grant owner owner exact",
		"volume set golden read-only=on", "access mode enforce -y"} {
		root.gets(s, line, 0, "")
	}
	image(t, dir+"/image", 1<<20, 1)
	if err := os.Mkdir(dir+"/store", 0o700); err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(strings.NewReplacer("DIR", dir, "URL", "file://"+dir+"/store").Replace(
		`owner volume import DIR/image exact
		owner volume rename exact my-1
		owner volume clone golden my-2
		owner volume flatten my-2
		owner volume resize my-2 2M
		owner snapshot create my-1@a my-2@a
		owner volume revert my-2@a -y
		owner volume set my-2 quota=1G
		owner snapshot create my-1@b
		owner snapshot rm my-2@* -y
		owner volume rm my-2 -y
		owner trash ls
		owner trash restore my-2
		owner job ls --all
		owner status
		owner fs ls
		backup backup my-1 URL
		backup backup --all URL
		backup backup verify URL
		backup restore URL my-1 --to DIR/copy
		owner restore URL my-1 --name exact
		read snapshot diff my-1@a my-1@b
		read volume ls
		read top --once
		use cache warm my-1
		viewer node ls
		viewer iscsi target ls`)) {
		role, command, _ := strings.Cut(strings.TrimSpace(line), " ")
		if out := people[role].gets(s, command, 0, ""); strings.Contains(out, "theirs") {
			t.Errorf("%s shows another's volume:\n%s", line, out)
		}
	}
	all, partial := "backup --all file://"+dir+"/store", "outside your roles"
	people["backup"].gets(s, all, 0, partial)
	if r := root.try(s, all); r.Exit != 0 || strings.Contains(r.Stderr, partial) {
		t.Errorf("for an admin: exit %d, %s", r.Exit, r.Stderr)
	}
	if log := root.gets(s, "audit --json --last 0", 0, "RenameVolume"); strings.Contains(log, "refused") {
		t.Errorf("a command was refused something on its way:\n%s", log)
	}
	people["owner"].gets(s, "volume rm my-2 --now -y", 12, "role admin")
	people["backup"].gets(s, "snapshot rm my-1@a -y", 12, "role owner")

	page := func(role, path string, want int) string {
		t.Helper()
		token, _ := os.ReadFile(strings.TrimPrefix(people[role].flags[0], "--token-file="))
		request, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+s.HTTP+path, nil)
		request.SetBasicAuth("anybody", string(token))
		answer, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer answer.Body.Close()
		text, _ := io.ReadAll(answer.Body)
		if answer.StatusCode != want {
			t.Errorf("%s for %s: %s\n%s", path, role, answer.Status, text)
		}
		return string(text)
	}
	if text := page("owner", "/", http.StatusOK); !strings.Contains(text, "my-1") || strings.Contains(text, "theirs") {
		t.Errorf("the owner's page:\n%s", text)
	}
	if text := page("viewer", "/", http.StatusOK); !strings.Contains(text, "theirs") {
		t.Errorf("the viewer's page:\n%s", text)
	}
	page("owner", "/?volume=my-1", http.StatusOK)
	page("owner", "/metrics", http.StatusUnauthorized)
	page("viewer", "/metrics", http.StatusOK)
	root.gets(s, "access revoke owner", 0, "")
	page("owner", "/", http.StatusUnauthorized)
	page("owner", "/healthz", http.StatusOK)
}
