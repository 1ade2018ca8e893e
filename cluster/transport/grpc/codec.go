package grpc

import (
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/block"
)

// codecName is the content subtype. The server selects the codec by it.
const codecName = "firn-frame"

func init() { encoding.RegisterCodecV2(frameCodec{}) }

// codecFrame is what the codec encodes and decodes: one gRPC message is one frame.
type codecFrame struct{ messages []transport.Message }

type frameCodec struct{}

// Name implements encoding.CodecV2.
func (frameCodec) Name() string { return codecName }

// Marshal implements encoding.CodecV2. The payloads are copied, since gRPC may use the bytes after
// SendMsg has returned.
func (frameCodec) Marshal(v any) (mem.BufferSlice, error) {
	f, ok := v.(*codecFrame)
	if !ok {
		return nil, block.Errorf(block.Internal, "%T is not a frame", v)
	}
	out := mem.BufferSlice{mem.SliceBuffer(link.AppendHead(nil, f.messages))}
	for i := range f.messages {
		for _, p := range f.messages[i].Payloads {
			out = append(out, mem.Copy(p.Bytes(), mem.DefaultBufferPool()))
		}
	}
	return out, nil
}

// Unmarshal implements encoding.CodecV2.
func (frameCodec) Unmarshal(data mem.BufferSlice, v any) error {
	f, ok := v.(*codecFrame)
	if !ok {
		return block.Errorf(block.Internal, "%T is not a frame", v)
	}
	r := data.Reader()
	defer r.Close()
	var err error
	if f.messages, err = link.ReadFrame(r, link.FullLimits); err == nil && r.Remaining() > 0 {
		link.Release(f.messages)
		err = block.Errorf(block.Invalid, "%d bytes after a frame", r.Remaining())
	}
	return err
}
