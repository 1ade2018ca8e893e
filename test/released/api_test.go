package released

import (
	"encoding/json"
	"flag"
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	_ "firn.io/firn/api" // registers its descriptors
	"firn.io/firn/test/process"
)

const module = "firn.io/firn/"

var recordAPI = flag.String("record-api", "", "record the API of this source as that of a new `release`")

// recorded returns the path of each release's file with that name.
func recorded(t *testing.T, name string) []string {
	t.Helper()
	paths, err := filepath.Glob("testdata/*/" + name)
	if err != nil || len(paths) == 0 {
		t.Fatalf("no release has %s: %v", name, err)
	}
	return paths
}

// surface maps each name that others may rely on to what it is. A record has a line "name: what" for each.
type surface map[string]string

func TestReleasedAPI(t *testing.T) {
	s := surface{}
	for _, p := range publicPackages(t) {
		s.addPackage(p)
	}
	for f := range protoregistry.GlobalFiles.RangeFiles {
		if strings.HasPrefix(string(f.Package()), "firn.") {
			s.addServices(f.Services())
			s.addMessages(f.Messages(), f.Enums())
		}
	}
	s.addRoutes(t)
	if *recordAPI != "" {
		if err := os.WriteFile("testdata/"+*recordAPI+"/api.txt", []byte(s.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for _, path := range recorded(t, "api.txt") {
		record, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for _, broken := range s.breaks(string(record)) {
			t.Errorf("%s: %s", path, broken)
		}
	}
}

func (s surface) String() string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(s)) {
		fmt.Fprintf(&b, "%s: %s\n", name, s[name])
	}
	return b.String()
}

func (s surface) breaks(record string) (broken []string) {
	for line := range strings.Lines(record) {
		name, was, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
		if now, ok := s[name]; !ok {
			broken = append(broken, name+" is gone")
		} else if now != was {
			broken = append(broken, fmt.Sprintf("%s was %s, and is now %s", name, was, now))
		}
	}
	return broken
}

func publicPackages(t *testing.T) (public []*types.Package) {
	t.Helper()
	compiled := map[string]string{}
	imports := importer.ForCompiler(token.NewFileSet(), "gc",
		func(path string) (io.ReadCloser, error) { return os.Open(compiled[path]) })
	for line := range strings.Lines(process.Run(t, "go", "list", "-export", "-f", "{{.ImportPath}} {{.Export}}",
		"../../api/...", "../../client/...", "../../nbd/...")) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		// Other modules cannot use the last two either: they are made of internal types.
		if strings.Contains(path+"/", "/internal/") || path == module+"nbd/device" || path == module+"nbd/nbdtest" {
			continue
		}
		// This makes `go test` forget a cached result when a file of the package changes.
		if _, err := os.ReadDir("../../" + strings.TrimPrefix(path, module)); err != nil {
			t.Fatal(err)
		}
		compiled[path] = file
		p, err := imports.Import(path)
		if err != nil {
			t.Fatal(err)
		}
		public = append(public, p)
	}
	return public
}

func shortPath(p *types.Package) string { return strings.TrimPrefix(p.Path(), module) }

func (s surface) addPackage(p *types.Package) {
	for _, id := range p.Scope().Names() {
		if !token.IsExported(id) {
			continue
		}
		name := "go " + shortPath(p) + "." + id
		switch o := p.Scope().Lookup(id).(type) {
		case *types.Const:
			s[name] = "const " + spell(o.Type()) + " = " + o.Val().ExactString()
		case *types.Var:
			s[name] = "var " + spell(o.Type())
		case *types.Func:
			s[name] = spell(o.Type())
		case *types.TypeName:
			s.addType(name, o)
		}
	}
}

func (s surface) addType(name string, o *types.TypeName) {
	if o.IsAlias() {
		s[name] = "= " + spell(o.Type())
		return
	}
	switch u := o.Type().Underlying().(type) {
	case *types.Struct:
		s[name] = "struct"
		s.addFields(name, u)
	case *types.Interface:
		s[name] = "interface"
		// A new method breaks those who implement an interface. Those of gRPC have to grow with their services.
		if shortPath(o.Pkg()) != "api" {
			s[name] += fmt.Sprintf(" of %d", u.NumMethods())
		}
	default:
		s[name] = "type " + spell(u)
	}
	s.addMethods(name, "pointer method", types.NewPointer(o.Type()))
	s.addMethods(name, "method", o.Type())
}

func (s surface) addFields(name string, of *types.Struct) {
	for f := range of.Fields() {
		if f.Exported() && f.Embedded() {
			s[name+"."+f.Name()] = "embedded " + spell(f.Type())
		} else if f.Exported() {
			s[name+"."+f.Name()] = spell(f.Type())
		} else if inner, ok := f.Type().Underlying().(*types.Struct); ok && f.Embedded() {
			s.addFields(name, inner)
		}
	}
}

func (s surface) addMethods(name, kind string, receiver types.Type) {
	for m := range types.NewMethodSet(receiver).Methods() {
		if m.Obj().Exported() {
			s[name+"."+m.Obj().Name()] = kind + strings.TrimPrefix(spell(m.Type()), "func")
		}
	}
}

// spell prints a type without the names of parameters, which callers cannot depend on.
func spell(t types.Type) string {
	f, ok := types.Unalias(t).(*types.Signature)
	if !ok {
		return strings.ReplaceAll(types.TypeString(types.Unalias(t), shortPath), "interface{}", "any")
	}
	var constraints, in, out []string
	for p := range f.TypeParams().TypeParams() {
		constraints = append(constraints, "["+spell(p.Constraint())+"]")
	}
	for v := range f.Params().Variables() {
		in = append(in, spell(v.Type()))
	}
	for v := range f.Results().Variables() {
		out = append(out, spell(v.Type()))
	}
	if f.Variadic() {
		in[len(in)-1] = "..." + strings.TrimPrefix(in[len(in)-1], "[]")
	}
	return fmt.Sprintf("func%s(%s) (%s)",
		strings.Join(constraints, ""), strings.Join(in, ", "), strings.Join(out, ", "))
}

func (s surface) addServices(services protoreflect.ServiceDescriptors) {
	stream := map[bool]string{true: "stream "}
	for i := range services.Len() {
		methods := services.Get(i).Methods()
		for k := range methods.Len() {
			m := methods.Get(k)
			s["grpc "+string(m.FullName())] = fmt.Sprintf("%s%s returns %s%s",
				stream[m.IsStreamingClient()], m.Input().FullName(),
				stream[m.IsStreamingServer()], m.Output().FullName())
		}
	}
}

func (s surface) addMessages(messages protoreflect.MessageDescriptors, enums protoreflect.EnumDescriptors) {
	for i := range enums.Len() {
		values := enums.Get(i).Values()
		for k := range values.Len() {
			s["proto "+string(values.Get(k).FullName())] = fmt.Sprint(values.Get(k).Number())
		}
	}
	for i := range messages.Len() {
		m := messages.Get(i)
		s.addMessages(m.Messages(), m.Enums())
		for k := range m.Fields().Len() {
			f := m.Fields().Get(k)
			what := fmt.Sprint(f.Number(), f.Cardinality(), f.Kind())
			if f.Message() != nil {
				what += " " + string(f.Message().FullName())
			}
			s["proto "+string(f.FullName())] = what
		}
	}
}

// addRoutes reads the OpenAPI document. TestEachCallHasItsDocumentedRoute of web/rest holds the handler to that.
func (s surface) addRoutes(t *testing.T) {
	t.Helper()
	text, err := os.ReadFile("../../web/rest/openapi.json")
	if err != nil {
		t.Fatal(err)
	}
	var document struct {
		Paths map[string]map[string]struct {
			OperationID string
			Parameters  []struct{ Name, In string }
			RequestBody struct{ Content map[string]any }
		}
	}
	if err := json.Unmarshal(text, &document); err != nil {
		t.Fatal(err)
	}
	for path, verbs := range document.Paths {
		for verb, o := range verbs {
			route := "rest " + strings.ToUpper(verb) + " " + path
			s[route] = o.OperationID
			for _, p := range o.Parameters {
				s[route+" "+p.Name] = "in " + p.In
			}
			for media := range o.RequestBody.Content {
				s[route+" "+media] = "in body"
			}
		}
	}
}
