// Command openapi writes the OpenAPI document of the REST API. grpc-gateway's own generator knows only Swagger 2, and
// describes 64-bit numbers as strings.
//
//	protoc --include_source_info -o /dev/stdout *.proto | openapi ROUTES BASE OUT
package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"gopkg.in/yaml.v3"

	"firn.io/firn/api"
)

type object = map[string]any

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "openapi:", err)
		os.Exit(1)
	}
}

func readYAML(path string, into any) error {
	text, err := os.ReadFile(path)
	return cmp.Or(err, yaml.Unmarshal(text, into))
}

func run(args []string) error {
	if len(args) != 3 {
		return fmt.Errorf("%d arguments: give ROUTES, BASE and OUT", len(args))
	}
	var set descriptorpb.FileDescriptorSet
	var routes struct {
		HTTP struct{ Rules []map[string]string }
	}
	d := document{names: map[string]protoreflect.FullName{}}
	in, err := io.ReadAll(os.Stdin)
	err = cmp.Or(err, proto.Unmarshal(in, &set), readYAML(args[0], &routes), readYAML(args[1], &d.root))
	if err != nil {
		return err
	}
	files, err := protodesc.NewFiles(&set)
	if err != nil {
		return err
	}
	for _, rule := range routes.HTTP.Rules {
		found, _ := files.FindDescriptorByName(protoreflect.FullName(rule["selector"]))
		method, ok := found.(protoreflect.MethodDescriptor)
		if !ok {
			return fmt.Errorf("there is no method %q", rule["selector"])
		}
		for verb, path := range rule {
			if verb != "selector" && verb != "body" {
				d.at("paths", path)[verb] = d.operation(method, path, rule["body"] != "")
			}
		}
	}
	out, err := json.MarshalIndent(d.root, "", " ")
	if err = cmp.Or(d.err, err); err != nil {
		return err
	}
	return os.WriteFile(args[2], append(out, '\n'), 0o644)
}

type document struct {
	root object
	// names has the message behind each schema.
	names map[string]protoreflect.FullName
	err   error
}

// at returns the object below these keys, and adds it if it is missing.
func (d *document) at(keys ...string) object {
	o := d.root
	for _, key := range keys {
		if o[key] == nil {
			o[key] = object{}
		}
		o = o[key].(object)
	}
	return o
}

func ref(to string) object { return object{"$ref": "#/components/" + to} }

func asJSON(schema object) object { return object{"application/json": object{"schema": schema}} }

// described adds the comment in the .proto file. OpenAPI allows nothing beside a reference.
func described(o object, of protoreflect.Descriptor) object {
	at := of.ParentFile().SourceLocations().ByDescriptor(of)
	if words := strings.Fields(at.LeadingComments + at.TrailingComments); len(words) > 0 && o["$ref"] == nil {
		o["description"] = strings.Join(words, " ")
	}
	return o
}

func (d *document) operation(m protoreflect.MethodDescriptor, path string, hasBody bool) object {
	parameters, body := []object{}, object{}
	for i, fields := 0, m.Input().Fields(); i < fields.Len(); i++ {
		f := fields.Get(i)
		switch name := string(f.Name()); {
		case name == "forwarded" || name == "passed_on": // only gateways set them
		case strings.Contains(path, "{"+name+"}"):
			parameters = append(parameters,
				described(object{"name": name, "in": "path", "required": true, "schema": d.field(f)}, f))
		case hasBody:
			body[name] = described(d.field(f), f)
		case f.Message() != nil:
			d.err = fmt.Errorf("%s cannot be part of a query: give the route a body", f.FullName())
		default:
			parameters = append(parameters, described(object{"name": name, "in": "query", "schema": d.field(f)}, f))
		}
	}
	if api.TakesIdempotencyKey(fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name())) {
		parameters = append(parameters, ref("parameters/IdempotencyKey"))
	}
	service := m.Parent().Name()
	o := object{"operationId": service + "_" + m.Name(), "tags": []any{service}, "parameters": parameters,
		"responses": object{"200": object{"description": "Success.", "content": asJSON(d.message(m.Output()))},
			"default": ref("responses/Failure")}}
	if len(body) > 0 {
		o["requestBody"] = object{"required": true, "content": asJSON(object{"type": "object", "properties": body})}
	}
	return described(o, m)
}

// message adds the schema of a message, and returns a reference to it.
func (d *document) message(m protoreflect.MessageDescriptor) object {
	name := string(m.Name())
	if schemas := d.at("components", "schemas"); schemas[name] == nil {
		properties := object{}
		d.names[name], schemas[name] = m.FullName(), described(object{"type": "object", "properties": properties}, m)
		for i := range m.Fields().Len() {
			f := m.Fields().Get(i)
			properties[string(f.Name())] = described(d.field(f), f)
		}
	} else if d.names[name] != m.FullName() {
		d.err = fmt.Errorf("there is a schema %s already: rename %s", name, m.FullName())
	}
	return ref("schemas/" + name)
}

func (d *document) field(f protoreflect.FieldDescriptor) (schema object) {
	switch kind := f.Kind(); kind {
	case protoreflect.MessageKind:
		schema = d.message(f.Message())
	case protoreflect.BoolKind:
		schema = object{"type": "boolean"}
	case protoreflect.StringKind:
		schema = object{"type": "string"}
	case protoreflect.BytesKind:
		schema = object{"type": "string", "format": "byte", "nullable": true}
	case protoreflect.FloatKind, protoreflect.DoubleKind:
		schema = object{"type": "number", "format": kind.String()}
	case protoreflect.Uint64Kind:
		schema = object{"type": "integer", "format": "uint64", "minimum": 0}
	case protoreflect.Uint32Kind:
		schema = object{"type": "integer", "format": "int64", "minimum": 0}
	default:
		schema = object{"type": "integer", "format": "int64"}
	}
	if f.IsMap() {
		d.err = fmt.Errorf("%s is a map, which has no JSON form here: use a list", f.FullName())
	}
	if f.IsList() {
		return object{"type": "array", "items": schema}
	}
	return schema
}
