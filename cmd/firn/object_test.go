//go:build e2e || system || long

package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/test/process"
	"firn.io/firn/tier"
)

func TestObjectShow(t *testing.T) {
	dir, err := filepath.Abs("../../tier/testdata")
	if err != nil {
		t.Fatal(err)
	}
	object, err := os.ReadFile(filepath.Join(dir, "version1.object"))
	if err != nil {
		t.Fatal(err)
	}
	rotten := t.TempDir()
	damaged := slices.Clone(object)
	damaged[100] ^= 1
	if err := os.WriteFile(filepath.Join(rotten, "rotten"), damaged, 0o600); err != nil {
		t.Fatal(err)
	}
	show := func(args ...string) (code int, out, errs string) {
		var o, e bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &o, Err: &e}
		code = run(t.Context(), con, func(string) (string, bool) { return "", false },
			append([]string{"object", "show"}, args...))
		return code, o.String(), e.String()
	}
	url := "file://" + dir + "/version1.object"
	code, out, errs := show(url)
	server := process.S3(t, t.TempDir())
	inS3, query, _ := strings.Cut(server.URL("cold", server.Addr), "?")
	if err := os.Mkdir(filepath.Join(server.Dir, "cold", "firn"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(server.Dir, "cold", "firn", "an-object"), object, 0o600); err != nil {
		t.Fatal(err)
	}
	if code, same, errs := show(inS3 + "/an-object?" + query); code != 0 || same != out {
		t.Errorf("from S3: exit %d, %s\n%s\nwant\n%s", code, errs, same, out)
	}
	for _, want := range []string{
		"cluster  00010203-0405-0607-0809-0a0b0c0d0e0f", "chunk    7, which begins at byte 29360128", "version  1.99",
		"holds    8 blocks, 32K, in 4.3K", "15-15   1.98     2", "17-23   0.5      3",
	} {
		if code != 0 || !strings.Contains(out, want) {
			t.Errorf("exit %d, %s, no %q in\n%s", code, errs, want, out)
		}
	}
	_, out, _ = show("--json", url)
	var v tier.ObjectView
	if err := json.Unmarshal([]byte(out), &v); err != nil || v.Blocks != 8 || len(v.Runs) != 2 ||
		len(v.Runs[1].CRC32C) != 7 || v.Frames[1].Codec != "zstd" {
		t.Errorf("%v in %s", err, out)
	}
	for arg, want := range map[string]struct {
		code int
		text string
	}{
		"file://" + rotten + "/rotten": {11, "checksum is wrong"},
		"file://" + rotten + "/none":   {3, "/none"},
		"file://" + dir + "/":          {2, "names no object"},
		dir + "/version1.object":       {2, "file:///DIR"},
	} {
		if code, out, errs := show(arg); code != want.code || !strings.Contains(errs, want.text) || out != "" {
			t.Errorf("%s: exit %d, %q, %q; want %d and %q", arg, code, out, errs, want.code, want.text)
		}
	}
}

// Nodes use a tier.Store for their cold chunks.
var _ node.Cold = (*tier.Store)(nil)
