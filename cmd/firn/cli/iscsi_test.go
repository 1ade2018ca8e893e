package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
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
			_, err = planGotgt(text, nil)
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
	p, err := planGotgt([]byte(`{`+storages+`,"iscsitargets":{"iqn.2016-09.com.gotgt:T":{"tpgts":{"1":[0]},"luns":{"10":2,"0":1}}},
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
		if _, err := planGotgt([]byte(bad), nil); err == nil || block.KindOf(err) != block.Invalid {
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
	if p, err := readPlan(file, nil); err != nil ||
		fmt.Sprint(p.Targets) != "[{iqn.2016-09.com.gotgt:t [{0 one /a/one.img}]}]" {
		t.Errorf("%+v, %v", p, err)
	}
}

func FuzzPlanGotgt(f *testing.F) {
	f.Add(
		[]byte(`{"storages":[{"deviceID":1,"path":"file:/a/one.img"}],"iscsitargets":{"iqn.2016-09.com.gotgt:t":{"luns":{"0":1}}}}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		p, err := planGotgt(text, map[string]string{"/a": "b"})
		if err == nil {
			for _, target := range p.Targets {
				if meta.CheckISCSIName(target.Name) != nil {
					t.Errorf("target %q", target.Name)
				}
			}
		}
	})
}

func TestSecretFlag(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte("twelve-bytes\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct{ file, stdin, want string }{
		"file": {file, "", "twelve-bytes"},
		"of PowerShell": {"", "\xff\xfet\x00w\x00e\x00l\x00v\x00e\x00-\x00b\x00y\x00t\x00e\x00s\x00\r\x00\n\x00",
			"twelve-bytes"}, "blank lines": {"", "twelve-bytes\n\n", "twelve-bytes"}, "standard input": {"",
			"from-standard-input\n", "from-standard-input"}, "two lines": {"", "twelve-bytes\nmore", ""},
		"short": {"", "eleven-byte", ""}, "no file": {file + "x", "", ""}, "long": {"", strings.Repeat("x", 5000), ""},
	} {
		got, err := (&secretFlag{file: c.file}).read(&console.Console{In: strings.NewReader(c.stdin),
			Err: &bytes.Buffer{}})
		if c.want == "" {
			if err == nil || block.KindOf(err) != block.Invalid ||
				c.stdin != "" && strings.Contains(err.Error(), c.stdin) {
				t.Errorf("%s: %v", name, err)
			}
		} else if got != c.want || err != nil {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
}

func TestTargetNames(t *testing.T) {
	t.Parallel()
	for arg, want := range map[string]string{"vms": iscsi.NamePrefix + "vms",
		"IQN.2020-01.org.Example:a": "iqn.2020-01.org.example:a", "eui.02004567A425678D": "eui.02004567a425678d"} {
		if got := targetName(arg); got != want {
			t.Errorf("%s: %s", arg, got)
		}
	}
}

// TestClosedVolumesAreNamed checks that the output names a volume that was removed from its last
// target, since nobody can use it any more.
func TestClosedVolumesAreNamed(t *testing.T) {
	t.Parallel()
	db, logs := &api.ISCSILUN{Volume: "db", VolumeId: "1"}, &api.ISCSILUN{Volume: "logs", VolumeId: "2"}
	before := []*api.ISCSITarget{{Name: "a", Luns: []*api.ISCSILUN{db, logs}},
		{Name: "b", Luns: []*api.ISCSILUN{logs}}}
	var out strings.Builder
	writeClosed(&out, before, "a", db, logs)
	if got := out.String(); !strings.HasPrefix(got, "db ") || !strings.Contains(got, "nobody can use it") ||
		strings.Contains(got, "logs") {
		t.Errorf("%q", got)
	}
}
