//go:build system || long

package guest

import (
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

const (
	guestInitiator = "iqn.2026-11.io.firn.test:guest"

	initiatorConfig = `node.startup = manual
node.session.timeo.replacement_timeout = 120
node.conn[0].timeo.login_timeout = 15
node.conn[0].timeo.logout_timeout = 5
node.conn[0].timeo.noop_out_interval = 2
node.conn[0].timeo.noop_out_timeout = 2
node.session.err_timeo.abort_timeout = 5
node.session.err_timeo.lu_reset_timeout = 10
node.session.initial_login_retry_max = 4
node.session.queue_depth = 32
node.session.iscsi.InitialR2T = No
node.session.iscsi.ImmediateData = Yes
node.conn[0].iscsi.HeaderDigest = CRC32C
node.conn[0].iscsi.DataDigest = CRC32C
node.session.scan = auto
`
)

// iscsiGuest boots a guest with open-iscsi, udev and multipath-tools.
func iscsiGuest(t testing.TB, cfg Config) *Guest {
	t.Helper()
	cfg.Kernel = fullKernel
	cfg.Programs = append(cfg.Programs, "iscsid", "iscsiadm", "multipath", "multipathd", "dmsetup", "kpartx",
		"sg_persist", "sg_compare_and_write", "sg_xcopy", "sg_rtpg", "sg_vpd", "sg_turs", "mkfs.ext4", "e2fsck",
		"resize2fs", "mkfs.xfs", "xfs_repair", "xfs_growfs", "fio", "blkdiscard", "fstrim", "findmnt", "blockdev")
	cfg.Modules = append(cfg.Modules, "iscsi_tcp", "sd_mod", "sg", "dm_multipath", "dm_service_time", "scsi_dh_alua",
		"ext4", "xfs", "crc32c_generic")
	udev, err := findPackage("udev")
	if err != nil {
		t.Fatal(err)
	}
	if cfg.Files == nil {
		cfg.Files = map[string]string{}
	}
	cfg.Files["/bin/udevadm"] = filepath.Join(udev, "bin/udevadm")
	cfg.Files["/lib/udev/scsi_id"] = filepath.Join(udev, "lib/udev/scsi_id")
	for _, name := range []string{"50-udev-default", "60-persistent-storage"} {
		cfg.Files["/lib/udev/rules.d/"+name+".rules"] = filepath.Join(udev, "lib/udev/rules.d", name+".rules")
	}
	for _, name := range []string{"55-dm", "60-persistent-storage-dm", "95-dm-notify", "56-dm-mpath", "60-multipath"} {
		cfg.Files["/lib/udev/rules.d/"+name+".rules"] = "/lib/udev/rules.d/" + name + ".rules"
	}
	plugins, err := filepath.Glob("/lib/multipath/*.so")
	if err != nil || len(plugins) == 0 {
		t.Fatalf("no plugins of multipath-tools: %v", err)
	}
	for _, p := range plugins {
		cfg.Files[p] = p
	}
	if cfg.Texts == nil {
		cfg.Texts = map[string]string{}
	}
	cfg.Texts["/etc/iscsi/initiatorname.iscsi"] = "InitiatorName=" + guestInitiator + "\n"
	cfg.Texts["/etc/iscsi/iscsid.conf"] = initiatorConfig
	cfg.Texts["/etc/multipath.conf"] = multipathConf(t)
	if cfg.Links == nil {
		cfg.Links = map[string]string{}
	}
	cfg.Links["/lib/systemd/systemd-udevd"] = "/bin/udevadm"
	g := Boot(t, cfg)
	g.Run("for m in crc32c_generic sd_mod sg ext4 xfs iscsi_tcp dm_multipath dm_service_time scsi_dh_alua; do modprobe $m; done; mkdir -p /run/lock /run/udev /run/multipath /etc/multipath; " +
		"/lib/systemd/systemd-udevd --daemon; udevadm trigger; udevadm settle; iscsid")
	return g
}

// multipathConf returns the configuration from docs/guide/howto.
func multipathConf(t testing.TB) string {
	t.Helper()
	return howtoBlock(t, "../../docs/guide/howto/open-iscsi-multipath.md", "# multipath.conf")
}

// portals is a cluster with two gateways, each behind a proxy.
type portals struct {
	gateways [2]*process.Role
	proxies  [2]*faultproxy.Proxy
}

func iscsiGateways(t testing.TB) *portals {
	t.Helper()
	p := &portals{}
	p.gateways = gateways(t, 1, func(i int) []string {
		listen := process.Addr(t)
		proxy, err := faultproxy.New(listen)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(proxy.Close)
		p.proxies[i] = proxy
		return []string{"--iscsi", listen, "--advertise-iscsi", inGuest(proxy.Addr())}
	})
	return p
}

// logIn discovers the volume's target at one portal, and logs in through all portals.
func (g *Guest) logIn(portal, volume string, paths int) {
	g.t.Helper()
	out := g.Run("iscsiadm -m discovery -t st -p " + portal)
	if strings.Count(out+"\n", ":"+volume+"\n") != paths {
		g.t.Fatalf("discovery tells:\n%s", out)
	}
	g.Run("iscsiadm -m node -T iqn.2026-11.io.firn:" + volume + " -l; udevadm settle")
}
