package attach

import (
	"io"
	"strings"
	"testing"

	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/nbd/attach"
)

// The kernel refuses writes to a template without a reason, so the command gives one.
func TestATemplateIsAnnounced(t *testing.T) {
	for export, want := range map[string]bool{"debian": true, "debian@monday": false} {
		var told strings.Builder
		a := attachment{Console: &console.Console{Out: io.Discard, Err: &told}}
		err := a.show(View{Status: attach.Status{Export: export, ReadOnly: true}})
		if err != nil || strings.Contains(told.String(), "`firn volume clone debian NAME`") != want {
			t.Errorf("%s: %q, %v", export, told.String(), err)
		}
	}
}
