// Package textfile reads small text files as people save them.
package textfile

import (
	"bytes"
	"encoding/binary"
	"io"
	"os"
	"unicode/utf16"
	"unicode/utf8"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// maxTextBytes limits the size of a text file that users supply. The largest such files are CA bundles.
const maxTextBytes = 4 << 20

// Decode converts the contents of a text file to plain UTF-8. Windows editors add a byte order mark, or
// write UTF-16.
func Decode(text []byte) []byte {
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

// Read reads a file written by people. A file that is not text is an error; ReadText does not
// guess its encoding.
func Read(path string) ([]byte, error) {
	text, err := ReadRaw(path)
	if err != nil {
		return nil, err
	}
	text = Decode(text)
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

// ReadRaw reads a file as it is. It refuses one that is too large to be text that users supply.
func ReadRaw(path string) ([]byte, error) {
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
			path, units.FormatSize(maxTextBytes))
	}
	return text, nil
}
