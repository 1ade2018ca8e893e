package attach

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/device"
)

const goodKey = "0123456789abcdef0123456789abcdef"

// oneVolume is an nbd.Exports with one volume.
type oneVolume struct{ *blocktest.Device }

func (o oneVolume) List(context.Context) ([]nbd.Info, error) { return nil, nil }
func (o oneVolume) Info(context.Context, string) (nbd.Info, error) {
	return device.Info(o.Geometry()), nil
}
func (o oneVolume) Open(context.Context, string) (*nbd.Export, error) {
	return device.Export(o.Device, func() {}), nil
}

// dialVolume serves a volume over NBD, and connects to it.
func dialVolume(t *testing.T, volume *blocktest.Device) *client.Conn {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := nbd.NewServer(oneVolume{volume}, nbd.Options{})
	over := make(chan struct{})
	go func() { defer close(over); s.Serve(l) }()
	t.Cleanup(func() { s.Close(); <-over })
	c, err := client.Dial(t.Context(), l.Addr().String(), client.Options{Export: "v"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Abort() })
	return c
}

// TestOnlyEmptyVolumesAreFormatted: one byte anywhere is enough to keep a volume from being formatted.
func TestOnlyEmptyVolumesAreFormatted(t *testing.T) {
	const size, first = 8 << 30, headerBytes + BlankBytes
	mark := string(formatMark())
	for name, c := range map[string]struct {
		writes         map[int64]string
		fresh, refused bool
	}{
		"new":                         {nil, true, false},
		"written with zeros":          {map[int64]string{0: "\x00", 5 << 30: "\x00"}, true, false},
		"data at the start":           {map[int64]string{0: "x"}, false, true},
		"data at the end":             {map[int64]string{0: "\x00", size - 4096: "x"}, false, true},
		"damaged header":              {map[int64]string{16384: "SKUL\xba\xbe"}, false, true},
		"LUKS":                        {map[int64]string{0: luksMagic}, false, false},
		"interrupted before a header": {map[int64]string{1 << 20: "noise", headerBytes: mark}, true, false},
		"interrupted after the header": {map[int64]string{0: luksMagic, headerBytes: mark, first - 4096: "x"},
			true, false},
		"interrupted, then unlocked":   {map[int64]string{0: luksMagic, headerBytes: mark, first: "x"}, false, false},
		"interrupted, then used plain": {map[int64]string{headerBytes: mark, 1 << 30: "x"}, false, true},
	} {
		volume := blocktest.New(blocktest.Options{Name: "v", Bytes: size})
		for off, text := range c.writes {
			p := make([]byte, 4096)
			copy(p, text)
			if err := volume.WriteAt(t.Context(), p, off, 0); err != nil {
				t.Fatal(err)
			}
		}
		fresh, err := isFresh(t.Context(), dialVolume(t, volume), "v")
		if fresh != c.fresh || isKind(err, block.Exists) != c.refused || err != nil && !c.refused {
			t.Errorf("%s: fresh is %v, %v", name, fresh, err)
		}
	}
}

func TestFormatRefuses(t *testing.T) {
	for want, c := range map[string]struct {
		bytes    int64
		readOnly bool
		key      string
	}{
		"too small":      {MinEncryptedBytes - 4096, false, goodKey},
		"read-only":      {MinEncryptedBytes, true, goodKey},
		"of at least 32": {MinEncryptedBytes, false, goodKey[1:]},
	} {
		volume := blocktest.New(blocktest.Options{Name: "v", Bytes: c.bytes})
		volume.SetReadOnly(c.readOnly)
		conn := dialVolume(t, volume)
		err := beginFormat(t.Context(), conn, "v", []byte(c.key))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v; want %q", err, want)
		}
		if zero, err := isZero(t.Context(), conn, 0, c.bytes); !zero || err != nil {
			t.Errorf("%s: the volume was written, %v", want, err)
		}
	}
}

// TestHeaderLeavesTheMark: cryptsetup writes nothing behind the header, where the mark is.
func TestHeaderLeavesTheMark(t *testing.T) {
	file := filepath.Join(t.TempDir(), "volume")
	before := make([]byte, MinEncryptedBytes)
	copy(before[headerBytes:], formatMark())
	if err := os.WriteFile(file, before, 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin")
	if err := luksFormat(t.Context(), file, []byte(goodKey+"\n")); err != nil {
		t.Fatal(err)
	}
	after, err := os.ReadFile(file)
	if err != nil || !bytes.HasPrefix(after, []byte(luksMagic)) ||
		!bytes.Equal(after[headerBytes:], before[headerBytes:]) {
		t.Errorf("no header, or more than a header: %v", err)
	}
	for key, want := range map[string]error{goodKey + "\n": nil, goodKey: errWrongKey} {
		err := cryptsetup(t.Context(), []byte(key), "open", "--test-passphrase", "--key-file", "-", file)
		if !errors.Is(err, want) {
			t.Errorf("key %q: %v", key, err)
		}
	}
	t.Setenv("PATH", "")
	if err := luksFormat(t.Context(), file, nil); !isKind(err, block.Unsupported) {
		t.Errorf("without cryptsetup: %v", err)
	}
}

func TestKeys(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{"db": "a\x00b\n", "empty": ""} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct {
		flags     KeyOptions
		key, fail string
	}{
		{KeyOptions{true, dir + "/db", ""}, "a\x00b\n", ""},
		{KeyOptions{true, "", "cat " + dir + "/$FIRN_VOLUME"}, "a\x00b\n", ""},
		{KeyOptions{true, "", ""}, "", "needs --key-file or --key-command"},
		{KeyOptions{true, "f", "c"}, "", "either"},
		{KeyOptions{false, "f", ""}, "", "add --encrypt"},
		{KeyOptions{true, dir + "/missing", ""}, "", "no such file"},
		{KeyOptions{true, dir + "/empty", ""}, "", "is empty"},
		{KeyOptions{true, "/dev/zero", ""}, "", "is no key"},
		{KeyOptions{true, "", "yes"}, "", "is no key"},
		{KeyOptions{true, "", "true"}, "", "is empty"},
		{KeyOptions{true, "", "echo hunter2; exit 3"}, "", "gave no key for volume db: exit status 3"},
	} {
		var key []byte
		err := c.flags.check()
		if err == nil {
			key, err = c.flags.read(t.Context(), "db", io.Discard)
		}
		if c.fail == "" && (err != nil || string(key) != c.key) ||
			c.fail != "" && (err == nil || !strings.Contains(err.Error(), c.fail) || strings.Contains(err.Error(), "hunter2")) {
			t.Errorf("%+v: %.20q, %v", c.flags, key, err)
		}
	}
}
