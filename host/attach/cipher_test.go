package attach

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// editHeader replaces text in both copies of a LUKS2 header, and corrects their checksums.
func editHeader(t *testing.T, volume []byte, old, with string) []byte {
	t.Helper()
	const jsonOffset, sumOffset = 4096, 448
	volume = bytes.Clone(volume)
	size := binary.BigEndian.Uint64(volume[8:])
	for _, header := range [][]byte{volume[:size], volume[size : 2*size]} {
		text := strings.TrimRight(string(header[jsonOffset:]), "\x00")
		if !strings.Contains(text, old) {
			t.Fatalf("no %s in %s", old, text)
		}
		clear(header[jsonOffset:])
		copy(header[jsonOffset:], strings.Replace(text, old, with, 1))
		clear(header[sumOffset:][:64])
		sum := sha256.Sum256(header)
		copy(header[sumOffset:], sum[:])
	}
	return volume
}

func TestHeadersThatHideNothing(t *testing.T) {
	t.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin")
	file, key := filepath.Join(t.TempDir(), "volume"), []byte(goodKey)
	ok := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	refused := func(why string) {
		t.Helper()
		err := checkHeader(t.Context(), file, "db")
		if !errors.Is(err, block.Denied) || !strings.Contains(err.Error(), why) {
			t.Errorf("a header with %s: %v", why, err)
		}
	}
	ok(os.WriteFile(file, make([]byte, MinEncryptedBytes), 0o600))
	ok(luksFormat(t.Context(), file, key))
	ok(checkHeader(t.Context(), file, "db"))
	good, err := os.ReadFile(file)
	ok(err)
	for why, edit := range map[string][2]string{
		`the cipher "cipher_null-ecb"`: {`"encryption":"aes-xts-plain64","sector_size"`, `"encryption":"cipher_null-ecb","sector_size"`},
		`the cipher "cipher_null-cbc"`: {`"encryption":"aes-xts-plain64","key_size"`, `"encryption":"cipher_null-cbc","key_size"`},
	} {
		ok(os.WriteFile(file, editHeader(t, good, edit[0], edit[1]), 0o600))
		refused(why)
	}
	quick := []string{"--batch-mode", "--key-file", "-", "--pbkdf", "pbkdf2", "--pbkdf-force-iterations", "1000", file}
	ok(os.WriteFile(file, good, 0o600))
	ok(cryptsetup(t.Context(), key,
		append([]string{"reencrypt", "--init-only", "--force-offline-reencrypt"}, quick...)...))
	refused("an unfinished reencryption")

	ok(cryptsetup(t.Context(), key, append([]string{"luksFormat", "--type", "luks1"}, quick...)...))
	ok(checkHeader(t.Context(), file, "db"))
	first, err := os.ReadFile(file)
	ok(err)
	copy(first[8:], "cipher_null\x00")
	ok(os.WriteFile(file, first, 0o600))
	refused(`the cipher "cipher_null"`)

	for dump, want := range map[string]string{"  0: crypt\n  1: crypt\n": "2 data segments",
		"  0: linear\n": "a data segment without a cipher"} {
		if got := headerFault(dump); got != want {
			t.Errorf("%q: %q", dump, got)
		}
	}
}

func tableOf(kind, parameters string) []byte {
	var spec unix.DmTargetSpec
	copy(spec.Target_type[:], kind)
	out, _ := binary.Append(nil, binary.NativeEndian, spec) // its size is fixed
	return append(out, parameters+"\x00"...)
}

func TestTablesThatHideNothing(t *testing.T) {
	for _, c := range []struct {
		targets                uint32
		kind, parameters, want string
	}{
		{1, "crypt", "aes-xts-plain64 0ecb 0 43:0 8192 1 allow_discards", ""},
		{1, "crypt", "capi:xts(aes)-plain64 00 0 43:0 8192", ""},
		{1, "crypt", "cipher_null-ecb - 0 43:0 8192", `the cipher "cipher_null-ecb"`},
		{1, "crypt", "capi:cbc(cipher_null)-plain 00 0 43:0 8192", `the cipher "capi:cbc(cipher_null)-plain"`},
		{1, "crypt", "", "a data segment without a cipher"},
		{1, "linear", "43:0 8192", "a data segment without a cipher"},
		{2, "crypt", "aes-xts-plain64 00 0 43:0 8192", "2 data segments"},
	} {
		if got := tableFault(c.targets, tableOf(c.kind, c.parameters)); got != c.want {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

// FuzzFaults checks that no text before or after a null cipher hides it.
func FuzzFaults(f *testing.F) {
	f.Add(tableOf("crypt", "aes-xts-plain64 00 0 43:0 8192"))
	f.Add([]byte("Label:\tx\ncipher:"))
	f.Fuzz(func(t *testing.T, in []byte) {
		tableFault(1, in)
		if headerFault(string(in)+"\n\tcipher: cipher_null-ecb\n"+string(in)) == "" {
			t.Fatal("the cipher is not noticed")
		}
	})
}
