//go:build e2e || system || long

package life

import (
	"context"
	"strings"
	"syscall"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"firn.io/firn/test/process"
)

// csiLine returns the command line that stands for a call of Kubernetes: csi METHOD REQUEST. For it, launch starts a
// controller that serves this one call, so that the call can be held, overtaken and killed like any command.
func (w *world) csiLine(request proto.Message) []string {
	text, err := protojson.Marshal(request)
	w.must(err)
	return []string{"csi", strings.TrimSuffix(string(proto.MessageName(request).Name()), "Request"), string(text)}
}

// callDriver makes the call of a csiLine, and then stops the driver.
func (w *world) callDriver(driver *command, endpoint, method, request string) {
	service := "Controller"
	if strings.Contains(method, "Group") {
		service = "GroupController"
	}
	in := dynamicpb.NewMessage(csi.File_csi_proto.Messages().ByName(protoreflect.Name(method + "Request")))
	w.must(protojson.Unmarshal([]byte(request), in))
	const retry = 10 * time.Millisecond
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: *patience,
			Backoff: backoff.Config{BaseDelay: retry, MaxDelay: retry, Multiplier: 1}}))
	w.must(err)
	var answer error
	answered := make(chan struct{})
	go func() {
		defer close(answered)
		answer = conn.Invoke(context.Background(), "/csi.v1."+service+"/"+method, in, &emptypb.Empty{},
			grpc.WaitForReady(true))
		driver.cmd.Process.Signal(syscall.SIGTERM) // it may have been killed
	}()
	driver.answer = func() process.Result {
		conn.Close()
		<-answered
		r := process.Result{Exit: 1, Stderr: status.Convert(answer).Message()}
		switch status.Code(answer) {
		case codes.OK:
			r.Exit = 0
		case codes.FailedPrecondition, codes.Aborted:
			r.Exit = exitInUse
		case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
			r.Exit = exitNoAnswer
		}
		return r
	}
	w.t.Cleanup(func() { driver.answer() })
}
