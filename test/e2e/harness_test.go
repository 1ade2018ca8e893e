//go:build smoke || e2e || system || long

package e2e

import (
	"io"
	"math/rand/v2"
	"os"
	"testing"

	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/internal/testtag"
	"firn.io/firn/test/process"
)

func TestMain(m *testing.M) {
	metatest.Main()
	os.Exit(process.Main(m))
}

// long reports whether the long variants run.
var long = testtag.Long

// image writes a file of n bytes: random data with zeroed ranges. The same seed gives the same
// file.
func image(t testing.TB, path string, n int64, seed uint64) {
	t.Helper()
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.Truncate(n); err != nil {
		t.Fatal(err)
	}
	noise := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)})
	dice := rand.New(rand.NewPCG(seed, 0))
	for off := int64(0); off < n; {
		piece := min(n-off, (1+dice.Int64N(32))<<16)
		if dice.IntN(4) > 0 {
			if _, err := io.Copy(io.NewOffsetWriter(f, off), io.LimitReader(noise, piece)); err != nil {
				t.Fatal(err)
			}
		}
		off += piece
	}
}

const iqn = "iqn.2026-11.io.firn:"
