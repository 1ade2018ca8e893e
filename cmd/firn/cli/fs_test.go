package cli

import (
	"io"
	"net"
	"strings"
	"testing"

	"firn.io/firn/cmd/firn/console"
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
		"grow ../home 1G":                            "volume name",
		"create home 1G --snapshots yearly:3":        "yearly",
		"rm home@monday":                             "not allowed",
	} {
		cmd := FS(&console.Remote{Console: &console.Console{Out: io.Discard, Err: io.Discard}})
		cmd.SetArgs(append(strings.Fields(line), "--api", silent.Addr().String()))
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		if err := cmd.ExecuteContext(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40s: %v", line, err)
		}
	}
}
