package cli

import (
	"encoding/json"
	"io"
	"net"
	"strings"
	"testing"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/nfs"
)

func TestFSBadInput(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	for line, want := range map[string]string{
		"create home 100M":                           "at least 300",
		"create home.fs 1G":                          "its file system is called home",
		"create " + strings.Repeat("x", 250) + " 1G": "at most",
		"resize ../home 1G":                          "volume name",
		"create home 1G --snapshots seldom:3":        "seldom",
		"rm home@monday":                             "not allowed",
	} {
		cmd := FS(&term.Remote{Console: &term.Console{Out: io.Discard, Err: io.Discard}})
		cmd.SetArgs(append(strings.Fields(line), "--api", silent.Addr().String()))
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		if err := cmd.ExecuteContext(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40s: %v", line, err)
		}
	}
}

func TestFSStatusTable(t *testing.T) {
	var v nfs.Status
	if err := json.Unmarshal([]byte(`{"server": "fs1:7420", "warnings": ["only 1M are free"], "servers": [
		{"addr": "fs1:7420", "host": "a", "role": "serving", "hosts": ["web1"], "open_files": 3},
		{"addr": "fs2:7420", "role": "unreachable", "problem": "no answer"}]}`), &v); err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	writeFSStatus(&text, &v)
	for _, want := range []string{"fs1:7420\ta\tserving\t-\n", "fs2:7420\t-\tunreachable\tno answer\n",
		"hosts\tweb1\n", "open files\t3\n", "warning: only 1M are free\n"} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("no %q in\n%s", want, &text)
		}
	}
}
