package attach

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"regexp"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// The LUKS header lies on the volume, so whoever controls the cluster can change it. Only a checksum guards
// the name of its cipher, and the key still opens a header that says to encrypt nothing. So the header is
// checked before cryptsetup acts on it. It may change again after that, so the kernel's table is checked, too.

func errUntrusted(volume, what string) error {
	return block.Errorf(block.Denied,
		"volume %s is not unlocked, since its LUKS header has %s: data might reach the cluster unencrypted. If you did not cause that, somebody has changed the header: restore it with `cryptsetup luksHeaderRestore`, or use a snapshot or backup",
		volume, what)
}

// hidesNothing reports whether a cipher, as cryptsetup or the kernel names it, leaves data readable.
func hidesNothing(cipher string) bool {
	cipher = strings.ToLower(cipher)
	return strings.Contains(cipher, "null") || strings.Contains(cipher, "ecb")
}

// checkHeader refuses a device whose LUKS header does not encrypt everything with one real cipher.
func checkHeader(ctx context.Context, device, volume string) error {
	dump, err := cryptsetupOutput(ctx, nil, "luksDump", device)
	if err != nil {
		return err
	}
	if what := headerFault(string(dump)); what != "" {
		return errUntrusted(volume, what)
	}
	return nil
}

var (
	// dumpedCipher finds the ciphers of data and of key slots, in LUKS1 and LUKS2.
	dumpedCipher  = regexp.MustCompile(`(?mi)^\s*cipher(?: name| mode)?:(.*)$`)
	dumpedSegment = regexp.MustCompile(`(?m)^ +\d+: (crypt|linear)\b`)
	dumpedChange  = regexp.MustCompile(`(?m)^(Requirements:.*| +\d+: )reencrypt`)
)

// headerFault says what is wrong in the output of `cryptsetup luksDump`, or returns "". Text from the header,
// such as its label, can add faults, and cannot hide any.
func headerFault(dump string) string {
	if dumpedChange.MatchString(dump) {
		return "an unfinished reencryption (`cryptsetup reencrypt` finishes your own)"
	}
	for _, found := range dumpedCipher.FindAllStringSubmatch(dump, -1) {
		if hidesNothing(found[1]) {
			return fmt.Sprintf("the cipher %.64q", strings.TrimSpace(found[1]))
		}
	}
	switch segments := dumpedSegment.FindAllStringSubmatch(dump, -1); {
	case len(segments) > 1:
		return fmt.Sprintf("%d data segments", len(segments))
	case len(segments) == 1 && segments[0][1] != "crypt":
		return "a data segment without a cipher"
	}
	return ""
}

// tableBytes is the room for a mapping's table. That of one dm-crypt target takes some hundred bytes.
const tableBytes = 16 << 10

// check refuses a mapping that is anything but one dm-crypt target with a real cipher.
func (m cryptMapping) check(volume string) error {
	control, err := os.OpenFile("/dev/mapper/control", os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer control.Close()
	call := &struct {
		unix.DmIoctl
		table [tableBytes]byte
	}{DmIoctl: unix.DmIoctl{Version: [3]uint32{unix.DM_VERSION_MAJOR}, Data_size: unix.SizeofDmIoctl + tableBytes,
		Data_start: unix.SizeofDmIoctl, Flags: unix.DM_STATUS_TABLE_FLAG | unix.DM_SECURE_DATA_FLAG}}
	defer clear(call.table[:]) // it has the volume key
	copy(call.Name[:], m)
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, control.Fd(), unix.DM_TABLE_STATUS,
		uintptr(unsafe.Pointer(call))); errno != 0 {
		return fmt.Errorf("read the table of %s: %w", m.path(), errno)
	}
	// The kernel puts the targets right behind the header, whose size is a multiple of its alignment.
	if what := tableFault(call.Target_count, call.table[:]); what != "" {
		return errUntrusted(volume, what)
	}
	return nil
}

// tableFault says what is wrong in a table of the device mapper, or returns "". Each target is a
// dm_target_spec and a line of parameters. Those of dm-crypt begin with the cipher, which the key follows.
func tableFault(targets uint32, table []byte) string {
	if targets != 1 {
		return fmt.Sprintf("%d data segments", targets)
	}
	var spec unix.DmTargetSpec
	n, err := binary.Decode(table, binary.NativeEndian, &spec)
	if kind, _, _ := bytes.Cut(spec.Target_type[:], []byte{0}); err != nil || string(kind) != "crypt" {
		return "a data segment without a cipher"
	}
	cipher, _, found := bytes.Cut(table[n:], []byte(" "))
	if !found {
		return "a data segment without a cipher"
	}
	if hidesNothing(string(cipher)) {
		return fmt.Sprintf("the cipher %.64q", cipher)
	}
	return ""
}
