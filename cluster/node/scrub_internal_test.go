package node

import "testing"

// FuzzScrubFile begins with a stored file of format 1.
func FuzzScrubFile(f *testing.F) {
	stored := `{"format":1,"paused":true,"paused_at":1,"fast":true,"current":{"bytes":2,"damaged":3},"passes":4,` +
		`"last":{"bytes":5,"damaged":6},"last_ended":7,"position":{"segment":8,"generation":9,"block":10}}` + "\n"
	sealed := func(text string) []byte { return []byte(text + sumLine([]byte(text))) }
	if r, err := decodeScrub(sealed(stored)); err != nil || string(encodeScrub(r)) != string(sealed(stored)) {
		f.Fatalf("%+v, %v", r, err)
	}
	if _, err := decodeScrub(sealed(`{"format":2}`)); err == nil {
		f.Error("a later format is read")
	}
	f.Add(stored)
	f.Fuzz(func(t *testing.T, text string) {
		r, _ := decodeScrub(sealed(text))
		if again, err := decodeScrub(encodeScrub(r)); err != nil || again != r {
			t.Fatalf("%+v became %+v, %v", r, again, err)
		}
	})
}
