package certs

import (
	"bytes"
	"encoding/pem"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
	"firn.io/firn/internal/textfmt"
)

// The kinds of PEM file. Each value is the suffix of the expected block type.
const (
	pemCertificate = "CERTIFICATE"
	pemKey         = "PRIVATE KEY"
)

// readPEM returns the PEM blocks of a file, and its text in a form that package pem accepts. The file must
// have a block of type want. Package pem skips blocks that it cannot parse. readPEM treats such a block as an
// error, because silently dropping a certificate authority would lock its users out.
func readPEM(path, want string) (blocks []*pem.Block, text []byte, err error) {
	raw, err := textfile.ReadRaw(path)
	if err != nil {
		return nil, nil, err
	}
	begun := 0
	// Users concatenate files, or paste indented text, so any line may begin with a byte order mark or spaces.
	for line := range bytes.Lines(bytes.ReplaceAll(textfile.Decode(raw), []byte("\r"), []byte("\n"))) {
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
				path, textfmt.Quote(path))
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
			path, convert, textfmt.Quote(path), textfmt.Quote(path))
	}
	return nil, nil, block.Errorf(block.Invalid, "%s holds no PEM %s, which would begin with -----BEGIN", path, what)
}
