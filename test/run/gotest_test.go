package main

import (
	"bytes"
	"os/exec"
	"strings"
	"testing"
)

func TestCrashIsReportedFirst(t *testing.T) {
	stacks := "\nthe stack that crashed\n" + strings.Repeat("another stack\n", 1000)
	for _, cause := range []string{"SIGSEGV: segmentation violation", "fatal error: concurrent map writes",
		"panic: test timed out after 30m0s", "ThreadSanitizer: CHECK failed"} {
		text := reasons(map[string]*bytes.Buffer{
			"nbd ":           bytes.NewBufferString("FAIL\n"),
			"nbd TestA":      bytes.NewBufferString("=== RUN   TestA\n=== PAUSE TestA\n"),
			"nbd TestB":      bytes.NewBufferString("=== RUN   TestB\n" + cause + stacks),
			"nbd/wire TestC": bytes.NewBufferString("panic: of another package\n"),
		}, "nbd ", true)
		if !strings.HasPrefix(text, "crash in nbd TestB: "+cause+"\n") || !strings.Contains(text, "that crashed") {
			t.Errorf("the report of %q begins with:\n%.300s", cause, text)
		}
	}
}

func TestOnlyAPassCounts(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	const pass = `{"Action":"pass","Test":"TestA"}`
	for _, c := range []struct{ events, exit, says string }{
		{pass, "0", ""},
		{pass, "1", "exit status 1"},
		{pass + "garbage", "0", "invalid character"},
		{`{"Action":"pass"}`, "0", "did not run"},
		{pass + `{"Action":"output","Output":"testing: warning: no tests to run"}`, "0", "did not run"},
		{`{"Action":"skip","Test":"TestA/b"}` + pass, "0", "skipped itself"},
		{`{"Action":"fail","Test":"TestA"}{"Action":"fail"}`, "1", "whole output: "},
	} {
		var out strings.Builder
		r := newReport(&out)
		ok := r.follow(exec.Command("sh", "-c", `echo "$0"; exit $1`, c.events, c.exit), "TestA")
		if ok != (c.says == "") || r.failed != min(1, len(c.says)) || !strings.Contains(out.String(), c.says) {
			t.Errorf("%s: passed is %v, with %d failures:\n%s", c.events, ok, r.failed, &out)
		}
	}
}
