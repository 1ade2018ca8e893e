//go:build e2e || system || long

package life

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// The test decrypts backups by itself, as docs/internals/format/encrypted.md describes them.
const (
	sealedDir                         = "encrypted.firn/"
	segmentHead, segmentData, sealTag = 32, 8192, 16
)

func derive(key []byte, purpose, name string, p []byte) []byte {
	h := hmac.New(sha256.New, key)
	fmt.Fprintf(h, "%s\x00%s\x00%s", purpose, name, p)
	return h.Sum(nil)
}

func fingerprint(key []byte) string { return hex.EncodeToString(derive(key, "firn id", "", nil)[:8]) }

// storeKey returns one of the user's keys. Number 0 stays, and the others come and go.
func storeKey(n int) []byte { return derive([]byte("the keys of test/life"), "", fmt.Sprint(n), nil) }

func (w *world) keyFile(n int) string {
	path := filepath.Join(w.dir, fmt.Sprint("key", n))
	if _, err := os.Stat(path); err != nil { // otherwise a command may be reading it
		w.must(os.WriteFile(path, fmt.Appendf(nil, "%x\r\n", storeKey(n)), 0o600))
	}
	return path
}

// keySetting returns a flag or a variable with the key, if the stores are encrypted.
func (w *world) keySetting(name string) []string {
	if !w.climate.encrypted {
		return nil
	}
	return []string{name + "=" + w.keyFile(0)}
}

// backupDir returns the folder with the volumes' folders.
func (w *world) backupDir() string {
	if w.climate.encrypted {
		return backupPrefix + sealedDir
	}
	return backupPrefix
}

// unseal returns the content of an object. Damaged segments read as noise.
func (w *world) unseal(keys map[string][]byte, name string, p []byte) (content []byte) {
	nonce := make([]byte, 12)
	for segment := range slices.Chunk(p, segmentHead+segmentData+sealTag) {
		if len(segment) < segmentHead+sealTag {
			break
		}
		c, err := aes.NewCipher(derive(keys[hex.EncodeToString(segment[4:12])], "firn object",
			strings.TrimPrefix(name, w.backupDir()), segment[:segmentHead]))
		w.must(err)
		gcm, err := cipher.NewGCM(c)
		w.must(err)
		binary.LittleEndian.PutUint64(nonce, uint64(len(content)/segmentData))
		plain, err := gcm.Open(nil, nonce, segment[segmentHead:], nil)
		if err != nil {
			plain = segment[segmentHead+sealTag:]
		}
		content = append(content, plain...)
	}
	return content
}

// dataKeys returns what one of the user's keys unwraps, by fingerprints.
func (w *world) dataKeys(n int) map[string][]byte {
	keys, id := map[string][]byte{}, fingerprint(storeKey(n))
	for name, o := range w.store.below(w.backupDir() + "keys/") {
		if strings.HasSuffix(name, id) {
			key := w.unseal(map[string][]byte{id: storeKey(n)}, name, o.data)
			keys[fingerprint(key)] = key
		}
	}
	return keys
}

// backupObjects returns the objects of all backups, decrypted.
func (w *world) backupObjects() map[string]*object {
	if !w.climate.encrypted {
		return w.store.below(backupPrefix + "volume-")
	}
	for name := range w.store.below(backupPrefix + "volume-") {
		if !strings.Contains(name, "/manifests/9999") {
			w.fail(badBackup, "%s is not encrypted", name)
		}
	}
	objects, keys := w.store.below(w.backupDir()+"volume-"), w.dataKeys(0)
	if len(objects) > 0 && len(keys) == 0 {
		w.fail(backupHarmed, "the wrapped key is gone")
	}
	before := w.unsealed
	w.unsealed = map[*object]*object{}
	for name, o := range objects {
		if w.unsealed[o] = before[o]; before[o] == nil {
			w.unsealed[o] = &object{w.unseal(keys, name, o.data), o.stored}
		}
		objects[name] = w.unsealed[o]
	}
	return objects
}

// withSpareKey plans a step for one of the keys that come and go, once the store of the backups is encrypted.
func withSpareKey(plan func(w *world, url string, n int) *step) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		if !w.climate.encrypted || len(w.dataKeys(0)) == 0 {
			return nil
		}
		return plan(w, w.store.url(backupPrefix), 1+d.IntN(2))
	}
}

var keyOperations = []operation{
	{name: "store-key new", weight: 1, theme: backups, plan: withSpareKey(func(w *world, _ string, _ int) *step {
		return &step{args: []string{"store-key", "new", fmt.Sprint("new-key", w.number)}}
	})},
	{name: "store-key ls", weight: 1, theme: backups, plan: withSpareKey(func(w *world, url string, _ int) *step {
		return &step{args: []string{"store-key", "ls", url}, sure: true}
	})},
	{name: "store-key add", weight: 5, theme: backups, then: "store-key rm",
		plan: withSpareKey(func(w *world, url string, n int) *step {
			return &step{args: []string{"store-key", "add", url, w.keyFile(n)}, requests: 8, sure: true}
		})},
	{name: "store-key rm", weight: 4, theme: backups, plan: withSpareKey(func(w *world, url string, n int) *step {
		if len(w.dataKeys(n)) == 0 {
			n = 0 // it must stay
		}
		return &step{args: []string{"store-key", "rm", url, fingerprint(storeKey(n))}, requests: 12}
	})},
	{name: "backup --store-key (wrong or none)", weight: 4, theme: backups,
		plan: withSpareKey(func(w *world, url string, n int) *step {
			args := []string{"backup", "--all", url, "--full", "--store-key="}
			if n == 1 {
				args = []string{"backup", "prune", url, "--keep", "1d", "--now", "--yes", "--store-key", w.keyFile(3)}
			}
			return &step{args: args, check: func(*outcome) { w.report(falseSuccess, "it has no key of the store") }}
		})},
}
