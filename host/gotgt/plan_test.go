package gotgt

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestImportOfHugeFiles checks that a file is refused if its plan would be far larger than the file.
func TestImportOfHugeFiles(t *testing.T) {
	targets := map[string]struct{}{}
	for i := range 2000 {
		targets[fmt.Sprint("iqn.2026-11.io.firn:t", i)] = struct{}{}
	}
	for want, file := range map[string]map[string]any{
		"a path of 5000 bytes": {"storages": []map[string]any{{"deviceID": 1, "path": strings.Repeat("x", 5000)}}},
		"2000 targets":         {"iscsitargets": targets},
	} {
		text, err := json.Marshal(file)
		if err == nil {
			_, err = Parse(text, nil)
		}
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%v; want %q", err, want)
		}
	}
}

// TestPlanGotgt checks that both formats of gotgt's configuration are read, that everything left
// out is reported, and that invalid files are refused.
func TestPlanGotgt(t *testing.T) {
	t.Parallel()
	const storages = `"storages":[{"deviceID":1,"path":"file:/a/one.img","online":true,"thinProvisioning":true},{"deviceID":2,"path":"/b/two"},{"deviceID":3,"path":"ceph:/rbd/image"}]`
	p, err := Parse([]byte(`{`+storages+`,"iscsitargets":{"iqn.2016-09.com.gotgt:T":{"tpgts":{"1":[0]},"luns":{"10":2,"0":1}}},
		"targets":{"iqn.2016-09.com.gotgt:old":{"portals":["192.168.1.1"],"luns":{"1":1},"extra":1}},"more":{}}`),
		map[string]string{"/b/two": "second"})
	if err != nil {
		t.Fatal(err)
	}
	if got := fmt.Sprint(
		p.Targets); got != "[{iqn.2016-09.com.gotgt:t [{0 one file:/a/one.img} {10 second /b/two}]} {iqn.2016-09.com.gotgt:old [{1 one file:/a/one.img}]}]" {
		t.Errorf("%s", got)
	}
	left := strings.Join(p.Left, "\n")
	for _, want := range []string{`storage 1: "thinProvisioning"`, `the file: "more"`, `"extra"`, "its tpgts",
		"its portals", "storage 3 (ceph:/rbd/image) is in no target"} {
		if !strings.Contains(left, want) {
			t.Errorf("it is not told: %s\n%s", want, left)
		}
	}
	for _, bad := range []string{"", "[]", `{"storages":{}}`, `{"storages":[{"path":"x"}]}`,
		`{"storages":[{"deviceID":1},{"deviceID":1}]}`, `{"storages":[{"deviceID":-1}]}`,
		`{"iscsitargets":{"none":{}}}`, `{"iscsitargets":{"iqn.2016-09.com.gotgt:t":{"luns":{"0":9}}}}`,
		`{` + storages + `,"iscsitargets":{"iqn.2016-09.com.gotgt:t":{"luns":{"99999":1}}}}`} {
		if _, err := Parse([]byte(bad), nil); err == nil || block.KindOf(err) != block.Invalid {
			t.Errorf("%s: %v", bad, err)
		}
	}
}

// TestImportAsSaved checks that a configuration that was saved on Windows can be read.
func TestImportAsSaved(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "config.json")
	if err := os.WriteFile(file,
		[]byte("\ufeff{\"storages\":[{\"deviceID\":1,\"path\":\"/a/one.img\"}],\r\n\"iscsitargets\":{\"iqn.2016-09.com.gotgt:t\":{\"luns\":{\"0\":1}}}}\r\n"),
		0o600); err != nil {
		t.Fatal(err)
	}
	if p, err := Read(file, nil); err != nil ||
		fmt.Sprint(p.Targets) != "[{iqn.2016-09.com.gotgt:t [{0 one /a/one.img}]}]" {
		t.Errorf("%+v, %v", p, err)
	}
}

func FuzzPlanGotgt(f *testing.F) {
	f.Add(
		[]byte(`{"storages":[{"deviceID":1,"path":"file:/a/one.img"}],"iscsitargets":{"iqn.2016-09.com.gotgt:t":{"luns":{"0":1}}}}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		p, err := Parse(text, map[string]string{"/a": "b"})
		if err == nil {
			for _, target := range p.Targets {
				if meta.CheckISCSIName(target.Name) != nil {
					t.Errorf("target %q", target.Name)
				}
			}
		}
	})
}
