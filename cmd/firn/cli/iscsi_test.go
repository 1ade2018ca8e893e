package cli

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
)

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
		got, err := (&secretFlag{file: c.file}).read(&term.Console{In: strings.NewReader(c.stdin),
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
