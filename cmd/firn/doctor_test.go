package main

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/server/doctor"
)

// TestDoctorsExitStatus checks that only a failure makes the command fail, and that the output says how to fix it.
func TestDoctorsExitStatus(t *testing.T) {
	for state, exit := range map[doctor.State]int{doctor.OK: 0, doctor.Warn: 0, doctor.Fail: 1} {
		f := doctor.Finding{State: state, What: "\x1b[2Jthis", Remedy: "do that"}
		var out strings.Builder
		writeFinding(&out, f)
		err := printVerdict(&term.Console{Out: &out, Err: &out}, doctor.Report{Findings: []doctor.Finding{f}})
		if api.ExitCode(err) != exit || !strings.Contains(out.String(), "this\n") ||
			!strings.Contains(out.String(), "do that\n") || strings.Contains(out.String(), "\x1b") {
			t.Errorf("%s: exit %d\n%s", state, api.ExitCode(err), out.String())
		}
	}
}
