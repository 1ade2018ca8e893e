package nfs

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"slices"
	"testing"
	"testing/iotest"
)

func words(values ...uint32) (out []byte) {
	for _, v := range values {
		out = binary.BigEndian.AppendUint32(out, v)
	}
	return out
}

func fragment(last uint32, body []byte) []byte {
	return append(words(last|uint32(len(body))), body...)
}

// compound returns a call of SEQUENCE, PUTFH and further operations, count of them in all.
func compound(count uint32, further ...uint32) []byte {
	return slices.Concat(words(77, 0, 2, 100003, 4, 1),
		words(1, 24, 0, 1, 'h'<<24, 0, 0, 0), words(0, 0), // AUTH_SYS, and no verifier
		words(0, 2, count),
		words(53, 1, 2, 3, 4, 9, 0, 0, 1),
		words(22, 6, 62, 62<<16), // a handle of 6 bytes
		words(further...))
}

var (
	// punchOps are a DEALLOCATE and a GETATTR.
	punchOps = []uint32{62, 1, 2, 3, 4, 0, 4000, 0, 8388, 9, 1, 0x18}
	punch    = fragment(lastFragment, compound(4, punchOps...))
	punched  = fragment(lastFragment, compound(5, append(slices.Clone(punchOps), 5, 0, 0, 0)...))
)

// setattr returns a call with a SETATTR of the attributes in the first word of a bitmap, and of the time.
func setattr(attributes, size uint32, commit ...uint32) []byte {
	ops := []uint32{34, 1, 2, 3, 4, 2, attributes, 1 << 22, 12, 1, size, 0}
	return fragment(lastFragment, compound(3+uint32(len(commit)/4), append(ops, commit...)...))
}

// sending is a client that sends what a reader has.
type sending struct {
	net.Conn
	r io.Reader
}

func (s sending) Read(p []byte) (int, error) { return s.r.Read(p) }

func TestWhichCallsGetACommit(t *testing.T) {
	reply := slices.Clone(punch)
	reply[11] = 1
	others := slices.Concat(
		fragment(lastFragment, compound(3, 9, 1, 0x18)),
		fragment(lastFragment, append(compound(3, 38), bytes.Repeat(punch, 1000)...)), // a WRITE of such bytes
		fragment(0, []byte("first")), punch,                                           // the end of a longer record
		fragment(lastFragment, nil),
		fragment(lastFragment, compound(3)), // cut short
		reply, setattr(1<<4, 8192), setattr(0, 4000))
	in := slices.Concat(punch, others, punch, setattr(1<<4, 4000))
	want := slices.Concat(punched, others, punched, setattr(1<<4, 4000, 5, 0, 0, 0))
	whole := func(r io.Reader) io.Reader { return r }
	for _, pieces := range []func(io.Reader) io.Reader{whole, iotest.OneByteReader, iotest.HalfReader} {
		if err := iotest.TestReader(addCommits(sending{r: pieces(bytes.NewReader(in))}), want); err != nil {
			t.Fatalf("%.300s", err)
		}
	}
}

// FuzzCalls checks that a stream is passed on in the same way however it arrives, and that only what is
// refused, or incomplete at its end, is missing.
func FuzzCalls(f *testing.F) {
	f.Add(punch)
	f.Add(slices.Concat(localIO, punch))
	f.Add(setattr(1<<4, 4000))
	f.Add(slices.Concat(fragment(0, punch), punch, punch[:40]))
	f.Fuzz(func(t *testing.T, in []byte) {
		client := &talking{r: bytes.NewReader(in)}
		out, _ := io.ReadAll(addCommits(client))
		slowly, _ := io.ReadAll(addCommits(&talking{r: iotest.OneByteReader(bytes.NewReader(in))}))
		refused := client.got.Len() / len(unavailable)
		if !bytes.Equal(out, slowly) || len(out) <= len(in)-(1+refused)*maxCallBytes {
			t.Fatalf("%d bytes became %d, and %d if they arrive one by one", len(in), len(out), len(slowly))
		}
		mayZero := bytes.Contains(in, words(opDeallocate)) || bytes.Contains(in, words(opSetattr))
		if !mayZero && refused == 0 && !bytes.HasPrefix(in, out) {
			t.Fatal("a stream of other calls was changed")
		}
	})
}
