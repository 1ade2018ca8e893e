//go:build system || long

package e2e

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// The program in testdata/openapi gets its client from oapi-codegen, and validates with kin-openapi.
func TestClientGeneratedFromOpenAPI(t *testing.T) {
	generator, err := process.InstallOpenAPIGenerator()
	dir := t.TempDir()
	if err == nil {
		err = os.CopyFS(dir, os.DirFS("testdata/openapi"))
	}
	if err != nil {
		t.Fatal(err)
	}
	s := process.Up(t, t.TempDir())
	base := "http://" + restCaller{s: s}.addr()
	process.Run(t, generator, "-generate", "types,client", "-package", "main", "-response-type-suffix", "Reply",
		"-o", filepath.Join(dir, "client.go"), base+"/v1/openapi.json")
	// Not by process.Run, whose time limit a first build may exceed.
	if out, err := process.Online("go", "-C", dir, "build", "-o", "life").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	t.Log(process.Run(t, filepath.Join(dir, "life"), base, doorToken(s, "boss", "admin", "*")))
}

func TestBrokenUploadsLeaveNothing(t *testing.T) {
	dir := t.TempDir()
	s := process.Up(t, dir)
	c := restCaller{t, s, doorToken(s, "team", "owner", "team-*")}
	_, raw, qcow2 := uploadImages(t)

	closed, _ := c.halfUpload("team-Closed", raw)
	canceled, job := c.halfUpload("team-canceled", qcow2)
	closed.Close()
	c.want(200, "POST /v1/jobs/"+job.ID+"/cancel", "")
	if answer, _ := io.ReadAll(canceled); !bytes.Contains(answer, []byte(`"code":"canceled"`)) {
		t.Errorf("the canceled upload gets %s", answer)
	}
	c.awaitNoUpload(dir)

	c.halfUpload("team-raw", raw)
	c.halfUpload("team-qcow2", qcow2)
	s.Kill()
	c.s = s.Again()
	c.awaitNoUpload(dir)

	c.halfUpload("team-stopped", raw)
	if err := c.s.Stop(); err != nil {
		t.Fatal(err)
	}
	c.s = c.s.Again()
	c.awaitNoUpload(dir)
}
