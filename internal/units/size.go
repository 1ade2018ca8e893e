// Package units parses and formats sizes and lengths of time as users write them.
package units

import (
	"fmt"
	"math"
	"math/bits"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
)

const sizeSuffixes = "KMGTP"

// SizeHelp explains SIZE in the help of commands.
const SizeHelp = `SIZE is 10G, 512M, 1.5T or a number of bytes. Units are binary: 10G, 10GB and
10GiB are all 10 x 2^30 bytes.`

// Sizes that are not a whole number of bytes are rounded up to a multiple of sizeStep. Such a multiple is a
// valid volume size with every block size.
const sizeStep = 4096

// ParseSize parses a size such as 10G, 512M, 1.5T or 4096. Units are binary, and "GiB" and "GB"
// mean the same as "G". A number without a unit is in bytes. If a fraction is not a whole number of
// bytes, as in the 21.7G that FormatSize prints, ParseSize rounds up to a multiple of sizeStep.
func ParseSize(s string) (int64, error) {
	bad := block.Errorf(block.Invalid,
		"%q is not a size; write it as 10G, 512M or 4096 (binary units: 10G, 10GB and 10GiB are the same)", s)
	t := strings.ToUpper(strings.TrimSpace(s))
	if bytes, ok := strings.CutSuffix(t, " BYTES"); ok && strings.Trim(bytes, "0123456789") == "" {
		t = bytes
	}
	t = strings.TrimSuffix(strings.TrimSuffix(t, "B"), "I")
	shift := 0
	if n := len(t); n > 0 {
		if u := strings.IndexByte(sizeSuffixes, t[n-1]); u >= 0 {
			shift, t = 10*(u+1), strings.TrimSpace(t[:n-1])
		}
	}
	whole, fraction, hasFraction := strings.Cut(t, ".")
	n, err := strconv.ParseUint(whole, 10, 63)
	if err != nil || hasFraction && fraction == "" || n > math.MaxInt64>>shift {
		return 0, bad
	}
	n <<= shift
	if hasFraction {
		if len(fraction) > 15 {
			return 0, bad
		}
		f, err := strconv.ParseUint(fraction, 10, 63)
		if err != nil {
			return 0, bad
		}
		ten := uint64(1)
		for range fraction {
			ten *= 10
		}
		hi, lo := bits.Mul64(f, 1<<shift)
		part, rest := bits.Div64(hi, lo, ten)
		if n += part; rest != 0 {
			n = (n/sizeStep + 1) * sizeStep
		}
		if rest != 0 && shift == 0 || n > math.MaxInt64 {
			return 0, bad
		}
	}
	return int64(n), nil
}

// FormatSize formats n exactly if that is short, and otherwise with one decimal. ParseSize accepts
// the result.
func FormatSize(n int64) string {
	if n < 1<<10 {
		return strconv.FormatInt(n, 10)
	}
	shift := (bits.Len64(uint64(n)) - 1) / 10 * 10
	shift = min(shift, 10*len(sizeSuffixes))
	unit := sizeSuffixes[shift/10-1]
	if n%(1<<shift) == 0 {
		return fmt.Sprintf("%d%c", n>>shift, unit)
	}
	return fmt.Sprintf("%.1f%c", float64(n)/float64(int64(1)<<shift), unit)
}

// Size is the value of a flag, in bytes.
type Size int64

// Set implements pflag.Value.
func (s *Size) Set(text string) error {
	n, err := ParseSize(text)
	if err == nil {
		*s = Size(n)
	}
	return err
}

func (s *Size) String() string {
	if *s == 0 {
		return ""
	}
	return FormatSize(int64(*s))
}

// Type implements pflag.Value.
func (s *Size) Type() string { return "SIZE" }
