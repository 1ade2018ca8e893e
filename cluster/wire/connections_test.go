package wire

import (
	"bytes"
	"testing"
)

func FuzzConnections(f *testing.F) {
	f.Add(EncodeConnections([]Connection{{"node 1", "tcp", "why", 2}, {"gateway a", "ucx", "", 8}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		all, err := DecodeConnections(data)
		if err == nil && len(data) < maxConnectionsBytes && !bytes.Equal(EncodeConnections(all), data) {
			t.Fatalf("%x was read as %+v", data, all)
		}
	})
}
