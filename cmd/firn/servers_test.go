package main

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/daemon"
)

// TestCommandsWhileAGatewayWaitsForEtcd checks that each command is told what the gateway waits for.
func TestCommandsWhileAGatewayWaitsForEtcd(t *testing.T) {
	port, err := accepttest.FreePort()
	if err != nil {
		t.Fatal(err)
	}
	etcd := "http://" + accepttest.Refusing(t)
	firn := func(ctx context.Context, out io.Writer, args string) int {
		return run(ctx, &term.Console{In: strings.NewReader(""), Out: out, Err: out},
			func(string) (string, bool) { return "", false },
			strings.Fields(fmt.Sprintf("%s --api 127.0.0.1:%d", args, port)))
	}
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	ended, gateway := make(chan int), "gateway --id gw1 --nbd 127.0.0.1:0 --http= --data "+t.TempDir()+" --etcd "+etcd
	go func() { ended <- firn(ctx, io.Discard, gateway) }()
	for args, exit := range map[string]int{"status": 0, "health": 1, "volume ls": 6, "snapshot ls": 6} {
		err := daemon.AwaitReady(ctx, func(ctx context.Context) error {
			var out strings.Builder
			code := firn(ctx, &out, args)
			if code != exit || !strings.Contains(out.String(), "runs and waits for etcd at "+etcd) {
				return fmt.Errorf("exit %d:\n%s", code, &out)
			}
			return nil
		})
		if err != nil {
			t.Errorf("firn %s: %v", args, err)
		}
	}
	stop()
	if code := <-ended; code != 0 {
		t.Errorf("a gateway that is stopped while it waits exits with %d", code)
	}
}
