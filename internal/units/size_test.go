package units

import (
	"math"
	"testing"

	"pgregory.net/rapid"

	"firn.io/firn/internal/block"
)

func TestParseSize(t *testing.T) {
	for text, want := range map[string]int64{
		"4096": 4096, "1K": 1 << 10, "512M": 512 << 20, "10G": 10 << 30, "10g": 10 << 30, "10GiB": 10 << 30,
		"10GB": 10 << 30, "1.5T": 3 << 39, "0": 0, "8P": 8 << 50, "0.5K": 512, " 2M ": 2 << 20, "7B": 7,
		"10 GB": 10 << 30, "10 gib": 10 << 30, "21.7G": 23300198400, "0.3M": 315392, "1.3K": 4096,
	} {
		if got, err := ParseSize(text); err != nil || got != want {
			t.Errorf("%q is %d, %v; want %d", text, got, err, want)
		}
	}
	for _, text := range []string{"", "G", "-1", "1.G", "0.3", "1X", "9999999P", "1e9", "0x10", "9223372036854775808",
		"1 2", ".", "1.2345678901234567K", "8192P"} {
		if got, err := ParseSize(text); err == nil || block.KindOf(err) != block.Invalid {
			t.Errorf("%q is %d, %v; want an error of kind invalid", text, got, err)
		}
	}
}

func TestFormatSizeReadsBack(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		shift := rapid.IntRange(0, 50).Draw(t, "shift")
		n := int64(rapid.IntRange(1, 1023).Draw(t, "n")) << (shift / 10 * 10)
		if got, err := ParseSize(FormatSize(n)); err != nil || got != n {
			t.Fatalf("%d is written %q and read as %d, %v", n, FormatSize(n), got, err)
		}
	})
	if got := FormatSize(3<<29 + 1); got != "1.5G" {
		t.Errorf("%q", got)
	}
	// A rounded size parses to about the same size, and is one that a volume can have.
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.Int64Range(1<<20, 1<<60).Draw(t, "n")
		text := FormatSize(n)
		got, err := ParseSize(text)
		if err != nil || got%512 != 0 || math.Abs(float64(got-n)) > 0.051*float64(n) {
			t.Fatalf("%d is written %q and read as %d (%s), %v", n, text, got, FormatSize(got), err)
		}
	})
}
