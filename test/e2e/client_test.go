//go:build e2e || system || long

package e2e

import (
	"errors"
	"iter"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/test/process"
)

// buildOutside builds a program in a module of its own, which has the requirements of this one.
func buildOutside(t *testing.T, source []byte) string {
	t.Helper()
	top, err1 := filepath.Abs("../..")
	mod, err2 := os.ReadFile("../../go.mod")
	sum, err3 := os.ReadFile("../../go.sum")
	own := strings.Replace(string(mod), "module firn.io/firn", "module example.org/outside", 1) +
		"\nrequire firn.io/firn v0.0.0\n\nreplace firn.io/firn => \"" + top + "\"\n"
	dir := t.TempDir()
	write := func(name string, text []byte) error { return os.WriteFile(filepath.Join(dir, name), text, 0o600) }
	err := errors.Join(err1, err2, err3, write("go.mod", []byte(own)), write("go.sum", sum), write("main.go", source))
	if err != nil {
		t.Fatal(err)
	}
	build := exec.CommandContext(t.Context(), "go", "build", "-o", "program", ".")
	build.Dir, build.Env = dir, append(os.Environ(), "GOWORK=off")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return filepath.Join(dir, "program")
}

// TestProgramOutsideTheModule runs the program of the client's page, which clones a volume and follows a job.
func TestProgramOutsideTheModule(t *testing.T) {
	t.Parallel()
	source, err1 := os.ReadFile("testdata/clone/main.go")
	page, err2 := os.ReadFile("../../docs/reference/client.md")
	if err := errors.Join(err1, err2); err != nil || !strings.Contains(string(page), string(source)) {
		t.Fatalf("the page does not show the program: %v", err)
	}
	program := buildOutside(t, source)
	s := process.Up(t, t.TempDir(), "--memory", "0", "--volume", "db=32M")
	qemuIO(t, s.URI("db"), "write -P 7 0 8M")
	s.Command("snapshot", "create", "db@monday")
	process.Run(t, program, process.Addr(t), s.API)
	if out := s.Command("volume", "show", "test"); strings.Contains(out, "clone of") {
		t.Error(out)
	}
	qemuIO(t, s.URI("test"), "read -P 7 0 8M")
}

// TestPagesAndSeveralGateways reads each long list in pages, through a list of gateways whose first one is down.
func TestPagesAndSeveralGateways(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--memory", "0")
	gateways := []string{process.Addr(t), s.API}
	for _, name := range []string{"a", "b", "c"} {
		process.Run(t, s.Program(), "volume", "create", name, "8M", "--api", strings.Join(gateways, ","))
		s.Command("snapshot", "create", name+"@s")
	}
	c, err := client.New(client.Config{Gateways: gateways, PageSize: 2})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ctx := t.Context()
	wantNames(t, c.AllVolumes(ctx), (*api.Volume).GetName)
	wantNames(t, c.AllSnapshots(ctx, ""), (*api.Snapshot).GetVolume)

	store := "file://" + t.TempDir()
	for _, name := range []string{"a", "b", "c"} {
		s.Command("backup", name, store)
		s.Command("iscsi", "target", "create", name)
		account := &api.CreateAccountRequest{Name: name, Secret: strings.Repeat(name, 16)}
		if _, err := c.ISCSI.CreateAccount(ctx, account); err != nil {
			t.Fatal(err)
		}
		job := &api.Job{Id: strings.ReplaceAll("xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx", "x", name), Kind: "test"}
		if _, err := c.Jobs.ReportJob(ctx, job); err != nil {
			t.Fatal(err)
		}
	}
	wantNames(t, c.AllBackups(ctx), (*api.LastBackup).GetVolume)
	wantNames(t, c.AllTargets(ctx), func(one *api.ISCSITarget) string { return one.Name[len(one.Name)-1:] })
	wantNames(t, c.AllAccounts(ctx), (*api.ISCSIAccount).GetName)
	wantNames(t, c.AllJobs(ctx), func(j *api.Job) string { return map[string]string{"test": j.Id[:1]}[j.Kind] })

	first, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{PageSize: 2})
	if err != nil || len(first.Volumes) != 2 {
		t.Fatal(first, err)
	}
	next := &api.ListVolumesRequest{PageSize: 2, PageToken: first.NextPageToken}
	last, err := c.Admin.ListVolumes(ctx, next)
	if err != nil || len(last.Volumes) != 1 || last.NextPageToken != "" {
		t.Fatal(last, err)
	}
	s.Command("volume", "rename", last.Volumes[0].Name, "0")
	if again, err := c.Admin.ListVolumes(ctx, next); err != nil || len(again.Volumes) != 1 ||
		again.Volumes[0].Name != "0" {
		t.Errorf("after a rename: %v, %v", again, err)
	}
	s.Command("volume", "rename", "0", last.Volumes[0].Name)
	if _, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{PageToken: "2"}); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a made-up token: %v", err)
	}

	for _, name := range []string{"a", "b", "c"} {
		s.Command("volume", "rm", name, "--yes")
	}
	wantNames(t, c.AllTrash(ctx), (*api.TrashedVolume).GetWas)
}

func wantNames[T any](t *testing.T, all iter.Seq2[T, error], name func(T) string) {
	t.Helper()
	var names []string
	for one, err := range all {
		if err != nil {
			t.Fatal(err)
		}
		if name(one) != "" {
			names = append(names, name(one))
		}
	}
	if slices.Sort(names); !slices.Equal(names, []string{"a", "b", "c"}) {
		t.Errorf("listed: %v", names)
	}
}
