package console

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// controls reports whether r can control a terminal, break a line, or change the direction of text.
func controls(r rune) bool {
	if r < utf8.RuneSelf {
		return r < ' ' || r == 0x7f
	}
	return unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
}

// harmless keeps the line ends and tabs that lay out Firn's own output, and replaces all other controls.
func harmless(r rune) rune {
	if r != '\n' && r != '\t' && controls(r) {
		return unicode.ReplacementChar
	}
	return r
}

// oneLine makes text fit for one cell of a table.
func oneLine(text string) string {
	return strings.Map(harmless, lineJoiner.Replace(text))
}

var lineJoiner = strings.NewReplacer("\n", "; ", "\t", " ")

// guarded is the net under all text that a command prints. It cannot tell foreign line ends from Firn's own, so
// foreign text is also made [Printable] where it enters. A write must consist of whole characters.
type guarded struct{ to io.Writer }

// Write implements io.Writer.
func (g guarded) Write(p []byte) (int, error) {
	if _, err := g.to.Write(bytes.Map(harmless, p)); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Guard keeps all that is written to Err from controlling a terminal. Print does the same for Out, which may also
// carry a disk image.
func (c *Console) Guard() { c.Err = guarded{Unguarded(c.Err)} }

// Unguarded returns the writer behind Err, for progress and for child processes.
func Unguarded(w io.Writer) io.Writer {
	if g, ok := w.(guarded); ok {
		return g.to
	}
	return w
}

// writeJSON writes v as indented JSON. It escapes the controls that package json leaves in strings, which keeps
// their values.
func writeJSON(w io.Writer, v any) error {
	text, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	out := make([]byte, 0, len(text)+1)
	for _, r := range string(text) {
		if harmless(r) == r {
			out = utf8.AppendRune(out, r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			out = fmt.Appendf(out, `\u%04x`, unit)
		}
	}
	_, err = w.Write(append(out, '\n'))
	return err
}

// plainAnswers is a client interceptor that makes every string of an answer one harmless line. Answers pass on
// what hosts, initiators, object stores and other processes have said, also if an older build recorded it.
func plainAnswers(ctx context.Context, method string, request, answer any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	err := invoke(ctx, method, request, answer, conn, options...)
	if m, ok := answer.(proto.Message); ok && err == nil {
		plainMessage(m.ProtoReflect())
	}
	return err
}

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
	case kind == protoreflect.StringKind && strings.ContainsFunc(v.String(), controls):
		return protoreflect.ValueOfString(oneLine(v.String())), true
	}
	return v, false
}
