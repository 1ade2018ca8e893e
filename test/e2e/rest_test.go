//go:build e2e || system || long

package e2e

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// restCaller is a script with a token.
type restCaller struct {
	t     *testing.T
	s     *process.Role
	token string
}

// restAnswer has the fields of all answers that the tests look at.
type restAnswer struct {
	ID, Name, State, Volume string
	Code, Message, Field    string
	Template                bool
	Volumes, Jobs           []json.RawMessage
	Next                    string `json:"next_page_token"`
	Entries                 []struct{ From, Action, Result string }
	location                string
}

func (c restCaller) addr() string { return strings.Trim(strings.TrimPrefix(c.s.HTTP, "http://"), "/") }

func (c restCaller) stream(status int, line string, body io.Reader, headers ...string) (a restAnswer) {
	c.t.Helper()
	method, path, _ := strings.Cut(line, " ")
	r, err := http.NewRequestWithContext(c.t.Context(), method, "http://"+c.addr()+path, body)
	if err != nil {
		c.t.Fatal(err)
	}
	r.Close = true
	for h := range slices.Chunk(append(headers, "Authorization", "Bearer "+c.token), 2) {
		r.Header.Set(h[0], h[1])
	}
	got, err := http.DefaultClient.Do(r)
	if err != nil {
		c.t.Fatal(err)
	}
	defer got.Body.Close()
	text, _ := io.ReadAll(got.Body)
	if err := json.Unmarshal(text, &a); err != nil || got.StatusCode != status {
		c.t.Fatalf("%s: %s %s (%v), want %d", line, got.Status, text, err, status)
	}
	a.location = got.Header.Get("Location")
	return a
}

func (c restCaller) want(status int, line, body string, headers ...string) restAnswer {
	c.t.Helper()
	return c.stream(status, line, strings.NewReader(body), headers...)
}

func TestRESTHasTheRulesOfTheAPI(t *testing.T) {
	s := process.Up(t, t.TempDir())
	admin := restCaller{t, s, doorToken(s, "boss", "admin", "*")}
	team := restCaller{t, s, doorToken(s, "team", "owner", "team-*")}
	viewer := restCaller{t, s, doorToken(s, "eye", "viewer", "*")}
	const other = `{"name": "other", "size_bytes": "4M"}`
	restCaller{t, s, ""}.want(401, "GET /v1/volumes", "")
	viewer.want(403, "POST /v1/volumes", other)
	team.want(403, "POST /v1/volumes", other)
	admin.want(200, "POST /v1/volumes", other)

	var made restAnswer
	for _, one := range [][2]string{
		{"POST /v1/volumes", `{"name": "team-a", "size_bytes": "4M"}`},
		{"POST /v1/snapshots", `{"name": "team-a@s"}`},
		{"POST /v1/snapshots/team-a@s/clone", `{"volume": "team-b"}`},
		{"POST /v1/jobs", `{"kind": "flatten", "name": "team-b"}`},
	} {
		first := team.want(200, one[0], one[1], "Idempotency-Key", one[0])
		if made = team.want(200, one[0], one[1], "Idempotency-Key", one[0]); made.ID == "" || made.ID != first.ID {
			t.Errorf("%s makes %s, and its repeat %s", one[0], first.ID, made.ID)
		}
	}
	process.Until(t, "the job", func() bool { return team.want(200, "GET "+made.location, "").State == "done" })

	first := team.want(200, "GET /v1/volumes?page_size=1", "")
	second := team.want(200, "GET /v1/volumes?page_size=1&page_token="+first.Next, "")
	if len(first.Volumes) != 1 || len(second.Volumes) != 1 || second.Next != "" {
		t.Errorf("the team's pages are %s and %s, before %q", first.Volumes, second.Volumes, second.Next)
	}

	for _, one := range []struct {
		status            int
		line, body, field string
	}{
		{409, "POST /v1/volumes", other, "name"},
		{400, "POST /v1/volumes", `{"name": "<b> size", "size_bytes": 512}`, "name"},
		{400, "POST /v1/volumes", `{"size_bytes": 512}`, "name"},
		{400, "POST /v1/volumes", `{"name": "x"}`, "size_bytes"},
		{400, "POST /v1/volumes", `{"name": "x", "size_bytes": 100}`, "size_bytes"},
		{400, "POST /v1/volumes", `{"name": "x", "size_bytes": 512, "block_size": 7}`, "block_size"},
		{400, "POST /v1/volumes", `{"name": "x", "size_bytes": 512, "replicas": 3}`, "replicas"},
		{400, "POST /v1/volumes", `{"name": "x", "size_bytes": 512, "quota_bytes": -1}`, "quota_bytes"},
		{400, "POST /v1/volumes/other/resize", `{"size_bytes": "1M"}`, "size_bytes"},
		{400, "POST /v1/volumes/other/rename", `{"new_name": "-"}`, "new_name"},
		{409, "POST /v1/volumes/other/rename", `{"new_name": "team-a"}`, "new_name"},
		{409, "POST /v1/snapshots/team-a@s/clone", `{"volume": "other"}`, "volume"},
		{404, "GET /v1/volumes/none", "", "name"},
	} {
		if a := admin.want(one.status, one.line, one.body); a.Field != one.field {
			t.Errorf("%s %s blames %q: %s", one.line, one.body, a.Field, a.Message)
		}
	}

	process.Until(t, "the audit log to name the caller's address", func() bool {
		results := map[string]bool{}
		for _, e := range admin.want(200, "GET /v1/audit?who=team", "").Entries {
			if e.Action == "Admin/CreateVolume" && strings.HasPrefix(e.From, "127.") {
				results[e.Result] = true
			}
		}
		return results["ok"] && results["refused"]
	})
	admin.want(200, "DELETE /v1/tokens/team", "")
	team.want(401, "GET /v1/volumes", "")
}

// uploadImages returns the path of a raw image, its content, and the same as qcow2.
func uploadImages(t *testing.T) (path, raw, qcow2 string) {
	path, data := filepath.Join(t.TempDir(), "disk"), make([]byte, 4<<20)
	rand.Read(data[4096:])
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	process.Run(t, "qemu-img", "convert", "-f", "raw", "-O", "qcow2", path, path+".qcow2")
	return path, string(data), process.Run(t, "cat", path+".qcow2")
}

// awaitNoUpload waits until the server, with its data in dir, has no volume and no file of an upload.
func (c restCaller) awaitNoUpload(dir string) {
	c.t.Helper()
	process.Until(c.t, "the upload to leave nothing", func() bool {
		files, _ := os.ReadDir(filepath.Join(dir, "uploads"))
		return len(files)+len(c.want(200, "GET /v1/volumes", "").Volumes)+
			len(c.want(200, "GET /v1/trash", "").Volumes) == 0
	})
}

func TestUploadOfImages(t *testing.T) {
	dir := t.TempDir()
	s := process.Up(t, dir)
	c := restCaller{t, s, doorToken(s, "team", "owner", "team-*")}
	path, raw, qcow2 := uploadImages(t)
	process.Run(t, "qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", path, path+".backed")
	s.Command("quota", "set", "team-small*", "4M")
	refused := func(status int, target, body, words string) {
		t.Helper()
		// MultiReader hides the length. Bodies are short where an early refusal would race with sending them.
		a := c.stream(status, "POST /v1/volumes/"+target, io.MultiReader(strings.NewReader(body)))
		if !strings.Contains(a.Message, words) || strings.Contains(a.Message, dir) {
			t.Errorf("%s: %s", target, a.Message)
		}
	}
	refused(403, "other/image?size_bytes=4M", raw[:1024], "lacks the role")
	refused(507, "team-small/image?size_bytes=8M", raw[:1024], "quota")
	refused(400, "team-a/image?size_bytes=4M", process.Run(t, "cat", path+".backed")[:1024], "other files")
	refused(400, "team-a/image?size_bytes=9", "not found", "but text")
	refused(400, "team-a/image", raw[:1024], "exact length")
	refused(400, "team-a/image?size_bytes=4M", raw[:2<<20], "after 2097152 of")
	refused(400, "team-a/image?size_bytes=512", raw[:1024], "more than 512")
	refused(400, "team-a/image?size_bytes=2M", qcow2[:2<<20], "damaged")
	restCaller{t, s, doorToken(s, "eye", "viewer", "*")}.want(403, "POST /v1/volumes/team-a/image", raw[:1024])
	c.awaitNoUpload(dir)

	c.want(200, "POST /v1/volumes/team-a/image", raw)
	if !c.want(200, "POST /v1/volumes/team-b/image?template=true", qcow2).Template {
		t.Error("the volume is no template")
	}
	refused(409, "team-a/image?size_bytes=1K", raw[:1024], "already")
	for _, name := range []string{"team-a", "team-b"} {
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", path, s.URI(name))
	}
	if files, err := os.ReadDir(filepath.Join(dir, "uploads")); err != nil || len(files) > 0 {
		t.Errorf("the uploads have left %v: %v", files, err)
	}
}

// halfUpload sends half of an image, and returns when the upload has a job.
func (c restCaller) halfUpload(name, image string) (conn net.Conn, job restAnswer) {
	conn, err := net.Dial("tcp", c.addr())
	if err == nil {
		c.t.Cleanup(func() { conn.Close() })
		_, err = fmt.Fprintf(conn,
			"POST /v1/volumes/%s/image HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer %s\r\nContent-Length: %d\r\n\r\n%s",
			name, c.addr(), c.token, len(image), image[:len(image)/2])
	}
	if err != nil {
		c.t.Fatal(err)
	}
	process.Until(c.t, "the job of the upload", func() bool {
		return slices.ContainsFunc(c.want(200, "GET /v1/jobs", "").Jobs, func(text json.RawMessage) bool {
			return json.Unmarshal(text, &job) == nil && job.Volume == name
		})
	})
	return conn, job
}

func TestUploadSparesAVolumeThatAnImportHasFinished(t *testing.T) {
	s := process.Up(t, t.TempDir())
	c := restCaller{t, s, doorToken(s, "team", "owner", "team-*")}
	_, _, qcow2 := uploadImages(t)
	other, _, _ := uploadImages(t)
	conn, _ := c.halfUpload("team-a", qcow2)
	s.Command("volume", "import", other, "team-a", "--format", "raw", "--resume")
	_, _ = io.WriteString(conn, qcow2[len(qcow2)/2:]) // on a slow machine, it has been given up as stalled
	process.Until(t, "the upload to end", func() bool {
		return !slices.ContainsFunc(c.want(200, "GET /v1/jobs", "").Jobs,
			func(job json.RawMessage) bool { return bytes.Contains(job, []byte(`"state":"running"`)) })
	})
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", other, s.URI("team-a"))
}
