package main

import (
	"bytes"
	"io"
	"os/exec"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestScheduleFollowsTheLoad(t *testing.T) {
	for room, want := range map[bool]int32{false: 2, true: 4} {
		synctest.Test(t, func(t *testing.T) {
			var begun atomic.Int32
			end := make(chan struct{})
			time.AfterFunc(time.Hour, func() {
				if n := begun.Load(); n != want {
					t.Errorf("room %v: %d at once, want %d", room, n, want)
				}
				close(end)
			})
			schedule(10, 2, 4, func() bool { return room }, func(int) { begun.Add(1); <-end })
			if n := begun.Load(); n != 10 {
				t.Errorf("%d of 10 have run", n)
			}
		})
	}
}

func TestTranscriptOfACrashHasAVerdict(t *testing.T) {
	for script, fails := range map[string]bool{"echo said": false, "echo said; kill -9 $$": true} {
		out, _ := io.ReadAll(transcript(exec.Command("sh", "-c", script)))
		if !bytes.HasPrefix(out, []byte("said")) || bytes.HasSuffix(out, []byte("FAIL\n")) != fails {
			t.Errorf("%s: %q", script, out)
		}
	}
}
