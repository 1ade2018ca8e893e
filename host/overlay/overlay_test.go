package overlay

import (
	"bytes"
	"math/rand/v2"
	"testing"
)

func TestAnyAlignment(t *testing.T) {
	noise := rand.NewChaCha8([32]byte{})
	r, below := rand.New(noise), make([]byte, 200<<10+512)
	noise.Read(below)
	o, err := New(int64(len(below)), func(p []byte, off int64) error {
		copy(p, below[off:][:len(p)])
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	defer o.Close()
	want := bytes.Clone(below)
	for i := range 1000 {
		off := r.IntN(len(want))
		p := want[off:min(off+r.IntN(10000), len(want))]
		got := bytes.Clone(p)
		if i%8 == 0 {
			noise.Read(p)
			if _, err := o.WriteAt(p, int64(off)); err != nil {
				t.Fatal(err)
			}
		}
		if n, err := o.ReadAt(got, int64(off)); err != nil || !bytes.Equal(got[:n], p) {
			t.Fatalf("%d bytes at %d are wrong: %v", len(p), off, err)
		}
	}
}
