package index

import (
	"bytes"
	"testing"
)

func FuzzDecodeEntry(f *testing.F) {
	f.Add(appendEdit(appendEdit(nil, journalEdit{255, true, 65520, 0xffff}), journalEdit{0, false, 7, 8}))
	f.Add([]byte{editSets | editMask, 0, 0xff, 0xff, 3, 0})
	f.Add([]byte{editMask, 0, 0, 0, 3})
	f.Add([]byte{editSets | editMask, 0, 0, 0, 0, 0})
	f.Fuzz(func(t *testing.T, p []byte) {
		var band bandBits
		var again []byte
		err := decodeEntry(p, func(e journalEdit) {
			if band.apply(e); len(band[e.segment]) > maxLiveWords {
				t.Fatalf("%+v is beyond the largest segment", e)
			}
			again = appendEdit(again, e)
		})
		if err == nil && !bytes.Equal(again, p) {
			t.Fatalf("%x is encoded again as %x", p, again)
		}
	})
}
