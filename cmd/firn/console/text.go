package console

import (
	"bytes"
	"encoding/binary"
	"encoding/pem"
	"io"
	"os"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"firn.io/firn/internal/block"
)

// maxTextBytes limits the size of a text file that users supply. The largest such files are CA bundles.
const maxTextBytes = 4 << 20

// DecodeText converts the contents of a text file to plain UTF-8. Windows editors add a byte order mark, or
// write UTF-16.
func DecodeText(text []byte) []byte {
	var order binary.ByteOrder
	switch {
	case len(text) < 2:
		return text
	case text[0] == 0xff && text[1] == 0xfe,
		text[0] != 0 && text[1] == 0: // the second case is a Latin letter without a byte order mark
		order = binary.LittleEndian
	case text[0] == 0xfe && text[1] == 0xff, text[0] == 0 && text[1] != 0:
		order = binary.BigEndian
	default:
		return bytes.TrimPrefix(text, []byte("\ufeff"))
	}
	units := make([]uint16, len(text)/2)
	for i := range units {
		units[i] = order.Uint16(text[2*i:])
	}
	return bytes.TrimPrefix([]byte(string(utf16.Decode(units))), []byte("\ufeff"))
}

// ReadText reads a file written by people. A file that is not text is an error; ReadText does not
// guess its encoding.
func ReadText(path string) ([]byte, error) {
	text, err := readBounded(path)
	if err != nil {
		return nil, err
	}
	text = DecodeText(text)
	number := 0
	for line := range bytes.Lines(text) {
		number++
		if !utf8.Valid(line) || bytes.IndexByte(line, 0) >= 0 {
			return nil, block.Errorf(block.Invalid, "%s: line %d is not UTF-8: save the file in that encoding",
				path, number)
		}
	}
	return text, nil
}

func readBounded(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err // it names the file
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, maxTextBytes+1))
	if err != nil {
		return nil, err // it names the file
	}
	if len(text) > maxTextBytes {
		return nil, block.Errorf(block.Invalid, "%s is larger than %s, so it is probably the wrong file",
			path, FormatSize(maxTextBytes))
	}
	return text, nil
}

// Printable returns text with its unprintable characters replaced, so that it cannot control a
// terminal.
func Printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return unicode.ReplacementChar
	}, text)
}

// The kinds of PEM file. Each value is the suffix of the expected block type.
const (
	pemCertificate = "CERTIFICATE"
	pemKey         = "PRIVATE KEY"
)

// readPEM returns the PEM blocks of a file, and its text in a form that package pem accepts. The file must
// have a block of type want. Package pem skips blocks that it cannot parse. readPEM treats such a block as an
// error, because silently dropping a certificate authority would lock its users out.
func readPEM(path, want string) (blocks []*pem.Block, text []byte, err error) {
	raw, err := readBounded(path)
	if err != nil {
		return nil, nil, err
	}
	begun := 0
	// Users concatenate files, or paste indented text, so any line may begin with a byte order mark or spaces.
	for line := range bytes.Lines(bytes.ReplaceAll(DecodeText(raw), []byte("\r"), []byte("\n"))) {
		line = bytes.TrimSpace(bytes.ReplaceAll(line, []byte("\ufeff"), nil))
		if bytes.HasPrefix(line, []byte("-----BEGIN ")) {
			begun++
		}
		text = append(append(text, line...), '\n')
	}
	found := false
	for b, rest := pem.Decode(text); b != nil; b, rest = pem.Decode(rest) {
		blocks = append(blocks, b)
		found = found || strings.HasSuffix(b.Type, want)
		if want == pemKey && (strings.HasPrefix(b.Type, "ENCRYPTED") || b.Headers["DEK-Info"] != "") {
			return nil, nil, block.Errorf(block.Invalid,
				"%s: the key is encrypted, and firn cannot ask for its passphrase: remove it with `openssl pkey -in %s -out NEW-FILE`",
				path, Quote(path))
		}
	}
	what := strings.ToLower(want)
	switch {
	case len(blocks) < begun:
		return nil, nil, block.Errorf(block.Invalid,
			"%s: %d of its %d PEM blocks cannot be read: they are cut off or damaged", path, begun-len(blocks), begun)
	case found:
		return blocks, text, nil
	case len(blocks) > 0:
		return nil, nil, block.Errorf(block.Invalid, "%s holds a %s, not a %s: it may be the wrong file",
			path, strings.ToLower(blocks[0].Type), what)
	case len(raw) > 0 && raw[0] == 0x30: // the start of an ASN.1 sequence
		convert := map[string]string{pemCertificate: "x509", pemKey: "pkey"}[want]
		return nil, nil, block.Errorf(block.Invalid,
			"%s is binary, not PEM: convert it with `openssl %s -inform der -in %s -out NEW-FILE`, or a .pfx file with `openssl pkcs12 -nodes -in %s -out NEW-FILE`",
			path, convert, Quote(path), Quote(path))
	}
	return nil, nil, block.Errorf(block.Invalid, "%s holds no PEM %s, which would begin with -----BEGIN", path, what)
}
