package seal

import (
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
)

// maxFileKeys limits the keys in one file.
const maxFileKeys = 16

// KeepElsewhere is what everybody is told who makes a key, or begins to use one.
const KeepElsewhere = "KEEP A COPY OF THE KEY ELSEWHERE, away from the servers and the bucket: without it, nobody can ever read what it encrypts"

// CreateFile writes a new key to a file that does not exist yet.
func CreateFile(path string) (ID, error) {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return "", block.Errorf(block.Exists, "%s exists, and may be the only key to a store: name a new file", path)
	}
	if err != nil {
		return "", block.Wrap(block.Invalid, err, "no key was made; name a file in a folder that you may write to")
	}
	k := NewKey()
	_, err = fmt.Fprintf(f, "# Firn store key with the fingerprint %s. Keep a copy elsewhere.\n%x\n", k.ID(), *k.secret)
	if err := errors.Join(err, f.Sync(), f.Close(), syncDir(filepath.Dir(path))); err != nil {
		return "", block.Wrap(block.Unavailable, errors.Join(err, os.Remove(path)), "no key was made")
	}
	return k.ID(), nil
}

func syncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// ReadFile returns the keys in a file, or none if path is empty. Its errors quote no key.
func ReadFile(path string) ([]Key, error) {
	if path == "" {
		return nil, nil
	}
	text, err := textfile.ReadRaw(path)
	if err != nil {
		return nil, unreadable(path, err)
	}
	keys, err := parseKeys(text)
	if err != nil {
		return nil, block.Errorf(block.Invalid,
			"%s is no store key, since %v: name the file that `firn store-key new` wrote, or a copy of it", path, err)
	}
	return keys, nil
}

func unreadable(path string, err error) error {
	if _, notKey := parseKeys([]byte(path)); notKey == nil {
		return block.Errorf(block.Invalid,
			"the store key was given in place of a file's name, where others can read it: put it into a file, and name that")
	}
	if errors.Is(err, os.ErrPermission) {
		return block.Errorf(block.Denied,
			"the store key %s cannot be read by Firn, which runs as user %d: change the owner of the file, or the mode of its folder",
			path, os.Geteuid())
	}
	return block.Errorf(block.Invalid,
		"the store key cannot be read (%v): name the file that `firn store-key new` wrote, or a copy of it", err)
}

// parseKeys takes a key from each line. It drops comments, and what editors and people add to the digits.
func parseKeys(file []byte) (keys []Key, err error) {
	text := strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(textfile.Decode(file)))
	for i, line := range strings.Split(text, "\n") {
		line, _, _ = strings.Cut(line, "#")
		line = strings.Map(func(r rune) rune {
			if r == '-' || unicode.In(r, unicode.White_Space, unicode.Quotation_Mark, unicode.Cf, unicode.Cc) {
				return -1
			}
			return r
		}, line)
		if line == "" {
			continue
		}
		secret, err := hex.DecodeString(line)
		if err != nil || len(secret) != keyBytes {
			return nil, fmt.Errorf("line %d is not %d hexadecimal digits", i+1, 2*keyBytes)
		}
		if k := keyOf([keyBytes]byte(secret)); !slices.ContainsFunc(keys, func(o Key) bool { return o.id == k.id }) {
			keys = append(keys, k)
		}
		if len(keys) > maxFileKeys {
			return nil, fmt.Errorf("it has more than %d keys", maxFileKeys)
		}
	}
	if len(keys) == 0 {
		return nil, errors.New("it is empty, or has only comments")
	}
	return keys, nil
}
