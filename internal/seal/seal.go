// Package seal encrypts and authenticates objects so that any range of one can be read alone. It also reads and
// writes the files of store keys. docs/internals/format/encrypted.md describes both formats.
package seal

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"runtime"
	"slices"

	"firn.io/firn/internal/block"
)

const (
	magic   = "FRS"
	version = 1

	keyBytes   = 32
	nonceBytes = 12
	tagBytes   = 16

	// The fields of a segment's head begin at these offsets.
	versionAt, idAt, saltAt, crcAt = 3, 4, 12, 28
	headBytes                      = 32

	// plainBytes is the content of each segment but the last, which has less. A read fetches whole segments.
	plainBytes   = 8 << 10
	overhead     = headBytes + tagBytes
	segmentBytes = plainBytes + overhead

	// yieldBytes is how much is hashed or encrypted before other goroutines, such as those of hot data, get a turn.
	yieldBytes = 128 << 10

	// WrappedBytes is the size of a wrapped key.
	WrappedBytes = keyBytes + overhead
)

// ID is the fingerprint of a key, in 16 hexadecimal digits. It is no secret.
type ID string

// Valid reports whether id has the form of a fingerprint.
func (id ID) Valid() bool {
	p, err := hex.DecodeString(string(id))
	return err == nil && len(p) == saltAt-idAt && hex.EncodeToString(p) == string(id)
}

// Key is a user's store key, or a store's data key. Printing one does not show its secret.
type Key struct {
	secret *[keyBytes]byte
	id     [saltAt - idAt]byte
}

// NewKey returns a random key.
func NewKey() Key {
	var secret [keyBytes]byte
	rand.Read(secret[:]) // never fails
	return keyOf(secret)
}

func keyOf(secret [keyBytes]byte) Key {
	k := Key{secret: &secret}
	copy(k.id[:], k.derive("firn id", "", nil))
	return k
}

// ID returns the key's fingerprint.
func (k Key) ID() ID { return ID(hex.EncodeToString(k.id[:])) }

// derive is the only use of the secret. No purpose or name has a zero byte.
func (k Key) derive(purpose, name string, p []byte) []byte {
	h := hmac.New(sha256.New, k.secret[:])
	h.Write([]byte(purpose + "\x00" + name + "\x00"))
	for piece := range slices.Chunk(p, yieldBytes) {
		if h.Write(piece); len(piece) == yieldBytes {
			runtime.Gosched()
		}
	}
	return h.Sum(nil)
}

// cipherOf returns the cipher of the one object with this name and head.
func (k Key) cipherOf(name string, head []byte) (cipher.AEAD, error) {
	c, err := aes.NewCipher(k.derive("firn object", name, head))
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(c)
}

// Seal returns the object that holds p under a name. Its salt is a keyed hash of name and content. So a retry stores
// the very same bytes, and any other content gets another key: no nonce ever encrypts two texts.
func (k Key) Seal(name string, p []byte) ([]byte, error) {
	head := slices.Concat([]byte(magic), []byte{version}, k.id[:], k.derive("firn salt", name, p)[:crcAt-saltAt])
	head = binary.LittleEndian.AppendUint32(head, block.CRC(head))
	aead, err := k.cipherOf(name, head)
	if err != nil {
		return nil, err
	}
	out, nonce := make([]byte, 0, len(p)+(len(p)/plainBytes+1)*overhead), make([]byte, nonceBytes)
	for at := 0; at <= len(p); at += plainBytes {
		binary.LittleEndian.PutUint64(nonce, uint64(at/plainBytes))
		out = aead.Seal(append(out, head...), nonce, p[at:min(at+plainBytes, len(p))], nil)
		if at > 0 && at%yieldBytes == 0 {
			runtime.Gosched()
		}
	}
	return out, nil
}

// Range returns the range of a sealed object that holds the n bytes at off of its content.
func Range(off, n int64) (sealedOff, sealedN int64) {
	first, last := off/plainBytes, (off+max(n, 1)-1)/plainBytes
	return first * segmentBytes, (last - first + 1) * segmentBytes
}

// ContentSize returns the size of the content of a sealed object, or 0 if no whole object has the given size.
func ContentSize(sealed int64) int64 {
	if sealed%segmentBytes < overhead {
		return 0
	}
	return sealed - (sealed/segmentBytes+1)*overhead
}

// SealedBy returns the key that the segment at the start of p names. Kinds of errors: Corrupt, and Unsupported for a
// newer format. The head's checksum keeps rot from looking like another key or format.
func SealedBy(p []byte) (ID, error) {
	if len(p) < overhead || string(p[:versionAt]) != magic ||
		block.CRC(p[:crcAt]) != binary.LittleEndian.Uint32(p[crcAt:]) {
		return "", block.Errorf(block.Corrupt, "the object is damaged, or is not an encrypted one")
	}
	if p[versionAt] != version {
		return "", block.Errorf(block.Unsupported,
			"the object is encrypted in format %d, and this build of Firn knows %d: use a newer one",
			p[versionAt], version)
	}
	return ID(hex.EncodeToString(p[idAt:saltAt])), nil
}

// Open returns the n bytes at off of an object's content, or fewer if it ends before that. p is what the object has
// in Range(off, n). Open overwrites p, up to the first damaged segment. Its errors are those of SealedBy.
func (k Key) Open(name string, p []byte, off, n int64) ([]byte, error) {
	if _, err := SealedBy(p); err != nil {
		return nil, err
	}
	if _, asked := Range(off, n); int64(len(p)) < asked && len(p)%segmentBytes < overhead {
		return nil, block.Errorf(block.Corrupt, "the end of the object is missing")
	}
	head := slices.Clone(p[:headBytes])
	aead, err := k.cipherOf(name, head)
	if err != nil {
		return nil, err
	}
	out, plain, nonce := p[:0], make([]byte, 0, min(plainBytes, len(p))), make([]byte, nonceBytes)
	number := off / plainBytes
	for segment := range slices.Chunk(p, segmentBytes) {
		binary.LittleEndian.PutUint64(nonce, uint64(number))
		body, same := bytes.CutPrefix(segment, head)
		if plain, err = aead.Open(plain[:0], nonce, body, nil); err != nil || !same {
			return nil, block.Errorf(block.Corrupt,
				"the object fails authentication from byte %d on: it was changed, cut short, or stored under another name",
				number*segmentBytes)
		}
		out = append(out, plain...)
		number++
	}
	out = out[min(off%plainBytes, int64(len(out))):]
	return out[:min(n, int64(len(out)))], nil
}

// Wrap returns the object that holds another key under a name.
func (k Key) Wrap(name string, inner Key) ([]byte, error) { return k.Seal(name, inner.secret[:]) }

// Unwrap undoes Wrap. It overwrites p.
func (k Key) Unwrap(name string, p []byte) (Key, error) {
	secret, err := k.Open(name, p, 0, keyBytes+1)
	if err != nil {
		return Key{}, err
	}
	if len(secret) != keyBytes {
		return Key{}, block.Errorf(block.Corrupt, "the object holds no key")
	}
	return keyOf([keyBytes]byte(secret)), nil
}
