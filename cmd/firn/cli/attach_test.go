package cli

import (
	"io"
	"strings"
	"testing"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/attach"
)

// The kernel refuses writes to a template without a reason, so the command gives one.
func TestATemplateIsAnnounced(t *testing.T) {
	for export, want := range map[string]bool{"debian": true, "debian@monday": false} {
		var told strings.Builder
		var v attach.View
		v.Export, v.ReadOnly = export, true
		err := showAttached(&term.Console{Out: io.Discard, Err: &told}, attach.Options{}, v)
		if err != nil || strings.Contains(told.String(), "`firn volume clone debian NAME`") != want {
			t.Errorf("%s: %q, %v", export, told.String(), err)
		}
	}
}
