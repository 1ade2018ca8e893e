//go:build system || long

package guest

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestUnitWithRawDevice runs the package's unit, with its user and sandbox, on an emulated NVMe device.
func TestUnitWithRawDevice(t *testing.T) {
	cfg := systemdConfig(t, "firn.service")
	cfg.MemoryMiB = 2048
	cfg.Texts["/etc/passwd"] = "root:x:0:0::/root:/bin/sh\nfirn:x:70:70::/var/lib/firn:/bin/sh\n"
	cfg.Texts["/etc/group"] = "root:x:0:\nfirn:x:70:\n"
	for range 2 {
		image := filepath.Join(t.TempDir(), "image")
		if err := errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, 1<<30)); err != nil {
			t.Fatal(err)
		}
		cfg.NVMe = append(cfg.NVMe, image)
	}
	process.Run(t, "mkfs.ext4", "-q", cfg.NVMe[1])
	g := Boot(t, cfg)
	blank, used := g.NVMe(0), g.NVMe(1)
	g.Run("mkdir -p /etc/firn /var/lib /var/tmp; mount -t tmpfs none /var/lib")
	g.Run("echo '{ssd-size: 0, volume: [v=64M], disk: [" + blank + ", " + used + "]}' > /etc/firn/up.yaml")
	for range 2 {
		g.Run("systemctl restart firn")
		g.until("the server", "firn volume show v")
	}
	if owners := strings.Fields(g.Run("stat -c %U " + blank + " " + used)); owners[0] != "firn" || owners[1] != "root" {
		t.Errorf("the blank device and the one with ext4 belong to %v", owners)
	}
	g.Run("firn disk inspect " + blank + " | grep 'of node 1'")
	g.Run("firn disk inspect " + used + " | grep ext4")
}
