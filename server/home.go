package server

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"firn.io/firn/cluster/node"
	"firn.io/firn/server/device"
)

// homeOf returns a fingerprint for each disk folder of a node, and a description of the host and folders for
// operators. The fingerprints tell a copy from the original: a copied folder has a different inode or birth
// time, and a copied machine usually has a different machine id.
func homeOf(disks []node.DiskConfig, devices device.Set) (marks []string, place string) {
	machine, _ := os.ReadFile("/etc/machine-id") // containers have none
	var names []string
	for _, d := range disks {
		names = append(names, d.Dir)
		if devices.Has(d.Dir) {
			d.Dir = devices.Notes() // the file in /dev is a new one at each boot
		}
		var st unix.Statx_t
		if unix.Statx(unix.AT_FDCWD, d.Dir, 0, unix.STATX_INO|unix.STATX_BTIME, &st) != nil {
			continue
		}
		sum := sha256.Sum256(fmt.Appendf(nil, "%s %d %d.%d", machine, st.Ino, st.Btime.Sec, st.Btime.Nsec))
		marks = append(marks, fmt.Sprintf("%x", sum[:8]))
	}
	host, _ := os.Hostname()
	return marks, cmp.Or(host, "?") + ":" + strings.Join(names, ",")
}
