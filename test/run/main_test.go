package main

import (
	"bytes"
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
