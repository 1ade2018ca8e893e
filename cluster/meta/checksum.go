package meta

import (
	"bytes"
	"hash/crc64"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// Both stores append a checksum to each record that they write, and check and remove it when they read (D1). It is the
// CRC-64 of key and value, spelled in white space, which every reader of JSON skips, older builds included.
const (
	sumDigits = " \t\r\n"
	sumBytes  = 32
)

var sumTable = crc64.MakeTable(crc64.ECMA)

// integrity is what the checksum says about a stored value.
type integrity uint8

const (
	unchecked integrity = iota // it has none
	intact
	corrected // one byte was wrong, and still is in the store
	damaged
)

// damagedValue stands in for a damaged value. No decoder accepts it, and no transaction writes it.
const damagedValue = "(damaged)"

// DropDamaged is the way back from a damaged record.
const DropDamaged = "restore etcd from a backup, or give the record up with `firn up --drop-damaged KEY` (in an etcd of your own: `etcdctl del KEY`). " +
	"Volumes that were ever attached, groups, nodes and access rules then come back from the disks; other settings must be made again"

const wrongSum = "its checksum is wrong"

func errDamaged(key, why string) error {
	return block.Errorf(block.Corrupt, "the record with the key %q in etcd is damaged (%s): %s", key, why, DropDamaged)
}

func checksum(key string, value []byte) uint64 {
	return crc64.Update(crc64.Checksum([]byte(key), sumTable), sumTable, value)
}

func appendSum(to []byte, sum uint64) []byte {
	for range sumBytes {
		to, sum = append(to, sumDigits[sum&3]), sum>>2
	}
	return to
}

func parseSum(text []byte) (sum uint64, ok bool) {
	for i, c := range text {
		digit := strings.IndexByte(sumDigits, c)
		if digit < 0 {
			return 0, false
		}
		sum |= uint64(digit) << (2 * i)
	}
	return sum, true
}

// takesSum reports whether a Put gets a checksum. Older builds could not read a plain value with one.
func (o Op) takesSum() bool {
	return o.lease == 0 && strings.HasPrefix(o.key, Root) && bytes.HasPrefix(o.value, []byte("{")) &&
		bytes.HasSuffix(o.value, []byte("}")) && len(o.value)+sumBytes <= MaxValueBytes
}

// stored returns the bytes that a Put leaves in the store.
func (o Op) stored() []byte {
	if !o.takesSum() {
		return o.value
	}
	return appendSum(slices.Clip(o.value), checksum(o.key, o.value))
}

// verify splits the checksum off a stored value. If one byte has changed, it returns key and value as they were written.
func verify(key string, stored []byte) (string, []byte, integrity) {
	end := len(stored) - sumBytes
	if end <= 0 {
		return key, stored, unchecked
	}
	value, sum := stored[:end:end], checksum(key, stored[:end])
	written, isSum := parseSum(stored[end:])
	if isSum && written == sum {
		return key, value, intact
	}
	wrong := 0
	for i, c := range appendSum(nil, sum) {
		if c != stored[end+i] {
			wrong++
		}
	}
	switch {
	case wrong == 1:
		return key, value, corrected
	case !isSum:
		return key, stored, unchecked
	}
	if both := append([]byte(key), value...); correctByte(both, written^sum) {
		return string(both[:len(key)]), both[len(key):], corrected
	}
	return key, nil, damaged
}

// correctByte undoes a change of one byte, given the XOR of the CRCs before and after. That is the CRC of the change
// alone, so running the CRC backwards leads to it. Other damage passes for such a change with a chance below 2^-35.
func correctByte(p []byte, syndrome uint64) bool {
	for i := len(p) - 1; i >= 0; i-- {
		for range 8 {
			top := syndrome >> 63
			syndrome = (syndrome^top*crc64.ECMA)<<1 | top
		}
		if syndrome <= 0xff {
			p[i] ^= byte(syndrome)
			return true
		}
	}
	return false
}

// Verified turns a KV with the stored bytes into the one that a Store returns. A record under a wrong key counts as
// damaged, since the right key may have been written or deleted since.
func (kv KV) Verified() KV {
	var key string
	if key, kv.Value, kv.sum = verify(kv.Key, kv.Value); kv.sum == damaged || key != kv.Key {
		kv.Value, kv.sum = []byte(damagedValue), damaged
	}
	return kv
}

// Correct undoes a change of one byte in a stored key and value, in place. It reports whether it has found one.
func Correct(key, stored []byte) bool {
	right, value, found := verify(string(key), stored)
	if found == corrected {
		copy(key, right)
		copy(stored, appendSum(value, checksum(right, value)))
	}
	return found == corrected
}

// sameValue is ValueIs for a value that was read, and so may have had a checksum.
func sameValue(kv KV) Cond {
	if kv.sum == unchecked {
		return ValueIs(kv.Key, kv.Value)
	}
	return ValueIs(kv.Key, Put(kv.Key, kv.Value, 0).stored())
}
