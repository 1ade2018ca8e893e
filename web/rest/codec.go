package rest

import (
	"bytes"
	"encoding/json"
	"io"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// codec is the JSON form of requests and answers.
type codec struct{ runtime.JSONBuiltin }

// Marshal implements runtime.Marshaler.
func (*codec) Marshal(v any) ([]byte, error) {
	text, err := json.Marshal(apijson.Plain(v.(proto.Message)))
	return append(text, '\n'), err
}

// NewDecoder implements runtime.Marshaler.
func (*codec) NewDecoder(r io.Reader) runtime.Decoder {
	return runtime.DecoderFunc(func(v any) error {
		body, err := io.ReadAll(r)
		if err == nil {
			err = decode(body, v.(proto.Message))
		}
		if x, ok := r.(*exchange); ok {
			x.badBody = err
		}
		return err
	})
}

func decode(body []byte, m proto.Message) error {
	if len(body) == 0 {
		return nil
	}
	if !json.Valid(body) || bytes.TrimSpace(body)[0] != '{' {
		return block.Errorf(block.Invalid, `the body is not one JSON object: write it as {"name": "disk1"}`)
	}
	return decodeObject(body, m.ProtoReflect(), "")
}

// decodeObject decodes a valid JSON object field by field, so that an error can name its field.
func decodeObject(object []byte, m protoreflect.Message, prefix string) error {
	d, seen := json.NewDecoder(bytes.NewReader(object)), map[string]bool{}
	for _, _ = d.Token(); d.More(); {
		key, _ := d.Token()
		name, _ := key.(string)
		var value json.RawMessage
		err := d.Decode(&value)
		switch f := m.Descriptor().Fields().ByName(protoreflect.Name(name)); {
		case err != nil:
		case f == nil:
			err = errUnknownField(prefix+name, m.Descriptor())
		case seen[name]:
			err = invalid(prefix+name, "%s is given twice: leave one out", prefix+name)
		case f.Message() != nil && f.Cardinality() != protoreflect.Repeated && value[0] == '{':
			err = decodeObject(value, m.Mutable(f).Message(), prefix+name+".")
		default:
			err = decodeField(value, m, f, prefix+name)
		}
		if seen[name] = true; err != nil {
			return err
		}
	}
	return nil
}

func decodeField(value []byte, m protoreflect.Message, f protoreflect.FieldDescriptor, path string) error {
	var text string
	if value[0] == '"' && f.Kind() != protoreflect.StringKind && json.Unmarshal(value, &text) == nil {
		if number, err := withoutUnit(path, text); err != nil {
			return err
		} else if number != text {
			value = []byte(number)
		}
	}
	one := m.New().Interface()
	if protojson.Unmarshal([]byte(`{"`+string(f.Name())+`":`+string(value)+"}"), one) != nil {
		return invalid(path, "%s must be %s", path, expected(f)) // protojson's text may quote a secret
	}
	proto.Merge(m.Interface(), one)
	return nil
}

func expected(f protoreflect.FieldDescriptor) string {
	what := "a whole number that fits " + f.Kind().String()
	switch f.Kind() {
	case protoreflect.BoolKind:
		what = "true or false"
	case protoreflect.StringKind:
		what = "a string"
	case protoreflect.BytesKind:
		what = "a string in base64"
	case protoreflect.MessageKind:
		what = "an object with the fields " + fieldNames(f.Message())
	}
	if f.IsList() {
		return "an array, and each element " + what
	}
	return what
}

func fieldNames(m protoreflect.MessageDescriptor) string {
	var names []string
	for i := range m.Fields().Len() {
		names = append(names, string(m.Fields().Get(i).Name()))
	}
	return strings.Join(names, ", ")
}

func errUnknownField(path string, of protoreflect.MessageDescriptor) error {
	if of.Fields().Len() == 0 {
		return invalid(path, "there is no field %.80q: this request takes none", path)
	}
	return invalid(path, "there is no field %.80q: use %s", path, fieldNames(of))
}

// withoutUnit turns a size or a time, as commands take it, into a number. It leaves the text of other fields alone.
func withoutUnit(path, text string) (string, error) {
	var n int64
	_, err := strconv.ParseInt(text, 10, 64)
	switch name := path[strings.LastIndex(path, ".")+1:]; {
	case err == nil:
		return text, nil
	case strings.HasSuffix(name, "_bytes") || name == "bandwidth_limit" || name == "block_size":
		n, err = units.ParseSize(text)
	case name == "tier_after_seconds":
		var age units.Age
		err = age.Set(text)
		if n = int64(time.Duration(age) / time.Second); age == units.Never {
			n = -1
		}
	case strings.HasSuffix(name, "_seconds"):
		var d time.Duration
		d, err = units.ParseTime(text)
		if n = int64(d / time.Second); err != nil || d%time.Second != 0 {
			return "", invalid(path, "%.80q is not a time in whole seconds; write it as 90s, 30min, 12h or 7d", text)
		}
	default:
		return text, nil
	}
	if err != nil {
		return "", invalid(path, "%.400s", err)
	}
	return strconv.FormatInt(n, 10), nil
}

func parseQuery(text string) (url.Values, error) {
	query, err := url.ParseQuery(text)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "the query")
	}
	for path, values := range query {
		for i := range values {
			if values[i], err = withoutUnit(path, values[i]); err != nil {
				return nil, err
			}
		}
	}
	return query, nil
}

// checkQuery refuses unknown fields, which grpc-gateway ignores.
func checkQuery(query url.Values, m protoreflect.MessageDescriptor) error {
	for path := range query {
		if fieldAt(m, path) == nil {
			return errUnknownField(path, m)
		}
	}
	return nil
}

// fieldAt returns the field with a path such as "volume.name", or nil.
func fieldAt(m protoreflect.MessageDescriptor, path string) (f protoreflect.FieldDescriptor) {
	for name := range strings.SplitSeq(path, ".") {
		if m == nil {
			return nil
		}
		if f = m.Fields().ByName(protoreflect.Name(name)); f == nil {
			return nil
		}
		m = f.Message()
	}
	return f
}
