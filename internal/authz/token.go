package authz

import (
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"hash/crc32"
	"strings"

	"firn.io/firn/internal/block"
)

const (
	// TokenPrefix begins every token, so that scanners can find one that has leaked. Random bytes follow, and then
	// their CRC-32, both in hex.
	TokenPrefix = "firn_token_"
	tokenBytes  = 32
	tokenLength = len(TokenPrefix) + 2*(tokenBytes+crc32.Size)
)

func formatToken(random []byte) string {
	return fmt.Sprintf("%s%x%08x", TokenPrefix, random, crc32.ChecksumIEEE(random))
}

// NewToken returns the secret of a new token.
func NewToken() string {
	random := make([]byte, tokenBytes)
	_, _ = rand.Read(random) // never fails
	return formatToken(random)
}

// ParseToken returns the token in text. It drops spaces and line ends wherever pasting has put them. Its errors never
// quote the text.
func ParseToken(text string) (string, error) {
	secret := strings.Join(strings.Fields(strings.TrimPrefix(text, "\ufeff")), "")
	digits, found := strings.CutPrefix(secret, TokenPrefix)
	switch {
	case !found:
		return "", block.Errorf(block.Invalid,
			"this is not a token, which begins with %s: use what `firn token create` has printed", TokenPrefix)
	case len(secret) != tokenLength:
		return "", block.Errorf(block.Invalid,
			"the token has %d characters instead of %d: copy all of it again, as one line", len(secret), tokenLength)
	}
	if raw, err := hex.DecodeString(digits); err != nil || formatToken(raw[:tokenBytes]) != secret {
		return "", block.Errorf(block.Invalid, "a character of the token is wrong: copy it again")
	}
	return secret, nil
}
