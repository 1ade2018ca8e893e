package apijson

import (
	"bytes"
	"encoding/json"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// jsonObject is a JSON object that keeps the order of its fields.
type jsonObject []jsonField

type jsonField struct {
	name  string
	value any
}

// MarshalJSON implements json.Marshaler.
func (o jsonObject) MarshalJSON() ([]byte, error) {
	out := bytes.NewBufferString("{")
	values := json.NewEncoder(out)
	for i, f := range o {
		if i > 0 {
			out.WriteByte(',')
		}
		out.WriteString(`"` + f.name + `":`)
		if err := values.Encode(f.value); err != nil {
			return nil, err
		}
	}
	out.WriteByte('}')
	return out.Bytes(), nil
}

// fieldsOf returns the fields of m under their names in the .proto file. Only optional fields and
// messages are left out if they are not set. Package protojson cannot do this job: it writes 64-bit
// numbers as strings.
func fieldsOf(m proto.Message, nested func(proto.Message) json.Marshaler) (o jsonObject) {
	r := m.ProtoReflect()
	fields := r.Descriptor().Fields()
	for i := range fields.Len() {
		if f := fields.Get(i); r.Has(f) || !f.HasPresence() {
			o = append(o, jsonField{string(f.Name()), valueOf(r.Get(f), nested)})
		}
	}
	return o
}

func valueOf(v protoreflect.Value, nested func(proto.Message) json.Marshaler) any {
	switch v := v.Interface().(type) {
	case protoreflect.Message:
		return nested(v.Interface())
	case protoreflect.List:
		all := make([]any, v.Len())
		for i := range all {
			all[i] = valueOf(v.Get(i), nested)
		}
		return all
	default:
		return v
	}
}

// set changes the value of a field, or adds the field at the end.
func (o *jsonObject) set(name string, value any) {
	if i := o.index(name); i >= 0 {
		(*o)[i].value = value
	} else {
		*o = append(*o, jsonField{name, value})
	}
}

func (o jsonObject) index(name string) int {
	return slices.IndexFunc(o, func(f jsonField) bool { return f.name == name })
}

func (o jsonObject) rename(from, to string) {
	if i := o.index(from); i >= 0 {
		o[i].name = to
	}
}

func (o *jsonObject) drop(names ...string) {
	*o = slices.DeleteFunc(*o, func(f jsonField) bool { return slices.Contains(names, f.name) })
}

// dropEmpty drops those of the named fields that are zero, false or empty in m.
func (o *jsonObject) dropEmpty(m proto.Message, names ...string) {
	r := m.ProtoReflect()
	for _, name := range names {
		if !r.Has(r.Descriptor().Fields().ByName(protoreflect.Name(name))) {
			o.drop(name)
		}
	}
}

func (o *jsonObject) keepOnly(names ...string) {
	*o = slices.DeleteFunc(*o, func(f jsonField) bool { return !slices.Contains(names, f.name) })
}

// Each converts every element of a slice with the function "show", and returns the results. It never returns nil,
// because a nil slice would be null in JSON.
func Each[T, R any](all []T, show func(T) R) []R {
	out := make([]R, len(all))
	for i, one := range all {
		out[i] = show(one)
	}
	return out
}
