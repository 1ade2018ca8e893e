package nfs

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
)

// TestNewerMkfs runs format with a stand-in that knows two newer features, and sets their bits unless it is
// told not to. A stubborn one sets them anyway.
func TestNewerMkfs(t *testing.T) {
	dir := t.TempDir()
	const script = `#!/bin/sh
[ "$1" != -N ] || { echo 'exchange=1 ftype=1, parent=1'; exit; }
case "$*" in *nrext64* | *metadir*) echo unknown option; exit 1 ;; esac
for file; do :; done
case "$STUBBORN $*" in " "*"-i exchange=0 -n parent=0"*) bits='\013' ;; *) bits='\313' ;; esac
printf "$bits" | dd of="$file" bs=1 seek=219 conv=notrunc
`
	if err := os.WriteFile(filepath.Join(dir, "mkfs.xfs"), []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	empty, err := format(t.Context(), leastBytes)
	if err != nil {
		t.Fatal(err)
	}
	empty.Close()
	t.Setenv("STUBBORN", "yes")
	if _, err := format(t.Context(), leastBytes); !errors.Is(err, block.Unsupported) ||
		!strings.Contains(err.Error(), "exchange (0x40, Linux 6.10), parent") {
		t.Errorf("an image with newer features: %v", err)
	}
}

func TestMountNamesFeatures(t *testing.T) {
	var head [512]byte
	binary.BigEndian.PutUint32(head[incompatOffset:], 0x2b)
	binary.BigEndian.PutUint32(head[roCompatOffset:], 0x0f)
	if err := mountFailed(os.ErrInvalid, head); strings.Contains(err.Error(), "features") {
		t.Errorf("with the features of Linux 5.19: %v", err)
	}
	binary.BigEndian.PutUint32(head[incompatOffset:], 0x10ab)
	binary.BigEndian.PutUint32(head[roCompatOffset:], 0x1f)
	const want = "parent (0x80, Linux 6.10), unknown incompatible features (0x1000), unknown read-only features (0x10)"
	if err := mountFailed(os.ErrInvalid, head); !errors.Is(err, os.ErrInvalid) || !strings.Contains(err.Error(), want) {
		t.Error(err)
	}
}
