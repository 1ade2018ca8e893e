package process_test

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/test/process"
)

// fatalRecorder keeps the message of Fatalf, and does not fail the test.
type fatalRecorder struct {
	testing.TB
	said string
}

func (f *fatalRecorder) Fatalf(format string, args ...any) {
	f.said = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestSettledSaysWhatGoesOn(t *testing.T) {
	printed := func(m proto.Message) string {
		text, err := apijson.Of(m).MarshalJSON()
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	for _, c := range []struct{ command, answer, want string }{
		{"status", printed(&api.StatusResponse{}), ""},
		{"snapshot", "[" + printed(&api.Snapshot{State: "ready"}) + "]", ""},
		{"snapshot", "[" + printed(&api.Snapshot{Volume: "db", Name: "a", State: "removing"}) + "]", "db: removing"},
		{"job", "[" + printed(&api.Job{Kind: api.JobFlatten}) + "]", "flatten"},
		{"job", "", "firn job ls"},
		{"status", printed(&api.StatusResponse{Partial: true}), "etcd"},
		{"status", printed(&api.StatusResponse{Repairs: []*api.Repair{{Group: 7}}}), "group:7"},
		{"status", printed(&api.StatusResponse{Backlog: &api.Backlog{Replicas: 2}}), "add: 2"},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := &fatalRecorder{TB: t}
			var waiter sync.WaitGroup
			waiter.Go(func() {
				process.Settled(f, func(args ...string) process.Result {
					time.Sleep(time.Second)
					if args[0] == c.command {
						return process.Result{Stdout: c.answer}
					}
					return process.Result{Stdout: "null"}
				})
			})
			waiter.Wait()
			if (f.said == "") != (c.want == "") || !strings.Contains(f.said, c.want) {
				t.Errorf("%s: says %q, want %q", c.answer, f.said, c.want)
			}
		})
	}
}
