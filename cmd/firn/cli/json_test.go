package cli

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
)

var rewrite = flag.Bool("rewrite", false, "write testdata/json.txt instead of comparing with it")

// reporting lists a command for each form of JSON.
var reporting = []string{
	"status", "health", "node ls", "top", "volume ls", "volume show v", "trash ls", "snapshot ls",
	"snapshot create v@s", "snapshot diff v@a v@b", "tier status", "tier fsck", "cache status",
	"iscsi target ls", "iscsi target show t", "iscsi lun ls", "iscsi acl ls", "iscsi account ls",
	"iscsi session ls", "iscsi session close 1", "disk scrub", "notify ls",
}

// TestJSON pins the names and types of the fields of --json, and which empty ones are left out.
// Programs rely on them. After adding a field, run it with -rewrite, and check that the diff only adds.
func TestJSON(t *testing.T) {
	t.Parallel()
	var got strings.Builder
	for _, c := range []struct {
		name string
		sets func(protoreflect.FieldDescriptor) bool
	}{
		{"no field", func(protoreflect.FieldDescriptor) bool { return false }},
		{"only messages", func(f protoreflect.FieldDescriptor) bool { return f.Message() != nil }},
		{"all fields", func(f protoreflect.FieldDescriptor) bool { return f.Name() != "partial" }},
		{"all fields, without etcd", func(protoreflect.FieldDescriptor) bool { return true }},
	} {
		rpc := fakeGateway(t, c.sets)
		for _, command := range reporting {
			if c.name == "all fields, without etcd" && command != "status" ||
				c.name == "no field" && command == "tier fsck" {
				continue
			}
			var v any // sorts the fields
			d := json.NewDecoder(strings.NewReader(output(rpc, command, true)))
			d.UseNumber()
			if err := d.Decode(&v); err != nil {
				t.Fatalf("%s, %s: %v", command, c.name, err)
			}
			text, _ := json.Marshal(v)
			fmt.Fprintf(&got, "%s, with %s: %s\n", command, c.name, text)
		}
	}
	const golden = "testdata/json.txt"
	if *rewrite {
		if err := os.WriteFile(golden, []byte(got.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(golden)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(got.String()) {
		if !bytes.Contains(want, []byte(line)) {
			t.Errorf("not in %s: %s", golden, line)
		}
	}
}

// output returns what a command prints.
func output(rpc, command string, asJSON bool) string {
	var out bytes.Buffer
	r := &term.Remote{Console: &term.Console{Out: &out, Err: &out, JSON: asJSON}}
	root, node := &cobra.Command{SilenceErrors: true, SilenceUsage: true}, &cobra.Command{Use: "node"}
	r.Flags(node)
	node.AddCommand(NodeLs(r))
	root.AddCommand(Status(r), Health(r), node, Top(r), Volume(r), Trash(r), Snapshot(r), Tier(r), Cache(r), ISCSI(r))
	root.AddCommand(Disk(r), Notify(r))
	root.SetArgs(append(strings.Fields(command), "--api", rpc))
	if err := root.Execute(); err != nil { // health and fsck fail after their output
		fmt.Fprintln(&out, err)
	}
	return out.String()
}

// fakeGateway answers every call with a message that has the selected fields. It returns its address.
func fakeGateway(t *testing.T, sets func(protoreflect.FieldDescriptor) bool) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		name, _ := grpc.MethodFromServerStream(stream)
		method, err := protoregistry.GlobalFiles.FindDescriptorByName(
			protoreflect.FullName(strings.ReplaceAll(name[1:], "/", ".")))
		if err != nil {
			return err
		}
		kind, err := protoregistry.GlobalTypes.FindMessageByName(
			method.(protoreflect.MethodDescriptor).Output().FullName())
		if err != nil {
			return err
		}
		answer := fill(kind.New(), sets).Interface()
		switch a := answer.(type) { // make commands that repeat their call end
		case *api.TierResponse:
			if a.SilentGroups = 0; a.Check != nil { // with silent groups, there are no sums
				a.Check.Left = 0
			}
		case *api.DiffSnapshotsResponse:
			a.Older, a.Newer, a.Next = &api.Snapshot{}, &api.Snapshot{}, 1
		}
		return stream.SendMsg(answer)
	}))
	go server.Serve(l)
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

// fill sets the selected fields of m to their names or numbers. Lists get one element.
func fill(m protoreflect.Message, sets func(protoreflect.FieldDescriptor) bool) protoreflect.Message {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if !sets(f) {
			continue
		}
		v, n := m.NewField(f), f.Number()
		if f.IsList() {
			v = v.List().NewElement()
		}
		if f.Message() != nil {
			fill(v.Message(), sets)
		} else {
			v = protoreflect.ValueOf(map[protoreflect.Kind]any{
				protoreflect.StringKind: string(f.Name()), protoreflect.BoolKind: true,
				protoreflect.Int32Kind: int32(n), protoreflect.Uint32Kind: uint32(n),
				protoreflect.Int64Kind: int64(n) << 20, protoreflect.Uint64Kind: uint64(n)<<54 + 1, // no float64
			}[f.Kind()])
		}
		if f.IsList() {
			m.Mutable(f).List().Append(v)
		} else {
			m.Set(f, v)
		}
	}
	return m
}
