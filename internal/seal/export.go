package seal

import (
	"fmt"

	"firn.io/firn/internal/block"
)

// Export returns the secrets of keys, as a key file has them.
func Export(keys []Key) (text []byte) {
	for _, k := range keys {
		text = fmt.Appendf(text, "%x\n", *k.secret)
	}
	return text
}

// Import returns the keys in the text of a key file, or none if it is empty. Its errors quote no key.
func Import(text string) ([]Key, error) {
	if text == "" {
		return nil, nil
	}
	keys, err := parseKeys([]byte(text))
	if err != nil {
		return nil, block.Errorf(block.Invalid, "that is no store key, since %v: give what `firn store-key new` wrote", err)
	}
	return keys, nil
}
