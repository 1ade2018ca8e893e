package node

import "testing"

func FuzzRoom(f *testing.F) {
	f.Add([]byte{})
	f.Add(encodeRoom(1 << 40))
	f.Add(encodeRoom(-1))
	f.Fuzz(func(t *testing.T, p []byte) {
		if bytes := decodeRoom(p); bytes < 0 || decodeRoom(encodeRoom(bytes)) != bytes {
			t.Errorf("%q decodes to %d", p, bytes)
		}
	})
}
