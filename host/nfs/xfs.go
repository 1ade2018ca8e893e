package nfs

import (
	"context"
	"encoding/binary"
	"fmt"
	"os/exec"
	"strings"

	"firn.io/firn/internal/block"
)

// Offsets of the feature words in an XFS superblock, and the bits in them that Linux 5.19 knows. A kernel
// refuses to write to a file system that has others.
const (
	roCompatOffset, roCompatKnown = 212, 0x0f
	incompatOffset, incompatKnown = 216, 0x3f
)

// newerFeatures are the features of XFS that are newer than the kernels that Firn supports, or still
// experimental in some of them.
var newerFeatures = []struct {
	// section is the option of mkfs.xfs that switches the feature off.
	section, name string
	incompat      uint32
	linux         string
}{
	{"-i", "nrext64", 0x20, "5.19"},
	{"-i", "exchange", 0x40, "6.10"},
	{"-n", "parent", 0x80, "6.10"},
	{"-m", "metadir", 0x100, "6.13"},
}

// XFSOptions returns the options that keep this machine's mkfs.xfs from using features that older kernels
// cannot mount. An mkfs.xfs refuses the name of a feature that it does not know, so XFSOptions asks what it
// would make of target, a device or file. Nothing is written there.
func XFSOptions(ctx context.Context, target string) (options []string, err error) {
	mkfs, err := findProgram("mkfs.xfs")
	if err != nil {
		return nil, err
	}
	// A failure is left to the real run, which fails in the same way and says why.
	out, _ := exec.CommandContext(ctx, mkfs, "-N", "-f", target).Output()
	for _, f := range newerFeatures {
		if strings.Contains(string(out), f.name+"=") {
			options = append(options, f.section, f.name+"=0")
		}
	}
	return options, ctx.Err()
}

// tooNew names the features in a superblock that Linux 5.19 does not know. It returns "" if there are none.
func tooNew(head [512]byte) string {
	var names []string
	bits := binary.BigEndian.Uint32(head[incompatOffset:]) &^ incompatKnown
	for _, f := range newerFeatures {
		if bits&f.incompat != 0 {
			names = append(names, fmt.Sprintf("%s (%#x, Linux %s)", f.name, f.incompat, f.linux))
			bits &^= f.incompat
		}
	}
	if bits != 0 {
		names = append(names, fmt.Sprintf("unknown incompatible features (%#x)", bits))
	}
	if bits := binary.BigEndian.Uint32(head[roCompatOffset:]) &^ roCompatKnown; bits != 0 {
		names = append(names, fmt.Sprintf("unknown read-only features (%#x)", bits))
	}
	return strings.Join(names, ", ")
}

// checkFeatures returns an error of kind Unsupported if some servers could not mount a new file system.
func checkFeatures(head [512]byte) error {
	if names := tooNew(head); names != "" {
		return block.Errorf(block.Unsupported,
			"this machine's mkfs.xfs insists on %s, which a server with Linux 5.19 cannot mount; nothing was created: run the command on a machine with an older xfsprogs",
			names)
	}
	return nil
}

// mountFailed adds the likely causes to the error of mounting a file system with that superblock.
func mountFailed(err error, head [512]byte) error {
	if names := tooNew(head); names != "" {
		return fmt.Errorf("%w; the file system has %s: if `dmesg` complains of unknown features, serve it with a newer kernel",
			err, names)
	}
	return fmt.Errorf("%w; `dmesg` says why, and the volume must not be read-only", err)
}
