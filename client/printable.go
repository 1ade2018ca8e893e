package client

import (
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"firn.io/firn/internal/textfmt"
)

// plainMessage makes every string of a response one harmless line. Responses pass on what hosts, initiators, object
// stores and other processes have said, also if an older build recorded it.
func plainMessage(m protoreflect.Message) {
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case field.IsMap():
			v.Map().Range(func(key protoreflect.MapKey, value protoreflect.Value) bool {
				if plain, changed := plainValue(field.MapValue(), value); changed {
					v.Map().Set(key, plain)
				}
				return true
			})
		case field.IsList():
			for i := range v.List().Len() {
				if plain, changed := plainValue(field, v.List().Get(i)); changed {
					v.List().Set(i, plain)
				}
			}
		default:
			if plain, changed := plainValue(field, v); changed {
				m.Set(field, plain)
			}
		}
		return true
	})
}

// plainValue returns the replacement for a string with controls. It changes a message in place.
func plainValue(field protoreflect.FieldDescriptor, v protoreflect.Value) (plain protoreflect.Value, changed bool) {
	switch kind := field.Kind(); {
	case kind == protoreflect.MessageKind:
		plainMessage(v.Message())
	case kind == protoreflect.StringKind && strings.ContainsFunc(v.String(), textfmt.IsControl):
		return protoreflect.ValueOfString(textfmt.OneLine(v.String())), true
	}
	return v, false
}
