// Command csicall calls a CSI driver in a guest of package guest: csicall SOCKET METHOD REQUEST... The
// requests and the answers, which it prints, are protobuf JSON. After an error, it prints the code and the
// text, and exits with 1.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
)

func main() {
	for _, request := range os.Args[3:] {
		if err := call(os.Args[1], os.Args[2], request); err != nil {
			s := status.Convert(err)
			fmt.Printf("%v: %s\n", s.Code(), s.Message())
			os.Exit(1)
		}
	}
}

func call(socket, method, request string) error {
	service, name, _ := strings.Cut(method, "/")
	m := csi.File_csi_proto.Services().ByName(protoreflect.Name(service)).Methods().ByName(protoreflect.Name(name))
	in, out := dynamicpb.NewMessage(m.Input()), dynamicpb.NewMessage(m.Output())
	if err := protojson.Unmarshal([]byte(request), in); err != nil {
		return err
	}
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer conn.Close()
	err = conn.Invoke(context.Background(), "/csi.v1."+method, in, out, grpc.WaitForReady(true))
	if err == nil {
		fmt.Println(protojson.Format(out))
	}
	return err
}
