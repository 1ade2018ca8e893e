package main

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// readyView is what a role prints with --json once it is ready. NBD, ISCSI, API and HTTP are the addresses
// where clients reach the role: the advertised ones, or the loopback address if a listener is bound to all
// addresses.
type readyView struct {
	Ready   bool                  `json:"ready"`
	Cluster string                `json:"cluster_id"`
	NBD     string                `json:"nbd,omitempty"`
	ISCSI   string                `json:"iscsi,omitempty"`
	API     string                `json:"api,omitempty"`
	HTTP    string                `json:"http,omitempty"`
	Listen  string                `json:"listen,omitempty"`
	Volumes cli.List[*api.Volume] `json:"volumes,omitempty"`
}

func (f *fronts) view(cluster block.ClusterID) readyView {
	v := readyView{Ready: true, Cluster: cluster.String(), API: address.Reached(f.api.Addr()),
		NBD: cmp.Or(f.flags.advertiseNBD, address.Reached(f.nbd.Addr()))}
	if f.iscsi.l != nil {
		v.ISCSI = cmp.Or(f.iscsi.portal, address.Reached(f.iscsi.l.Addr()))
	}
	if f.http != nil {
		v.HTTP = address.Reached(f.http.Addr())
	}
	return v
}

// maxAnnounced bounds the number of volumes for which commands are shown.
const maxAnnounced = 4

// commandDirs lists the folders where sudo looks for programs, regardless of the user's PATH.
var commandDirs = []string{"/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"}

// called returns what to type to run the program at path from any folder, also under sudo: "firn" if the
// program is installed in one of commandDirs, and otherwise the quoted path.
func called(path string) string {
	own, err := os.Stat(path)
	for _, dir := range commandDirs {
		if there, e := os.Stat(filepath.Join(dir, "firn")); err == nil && e == nil && os.SameFile(own, there) {
			return "firn"
		}
	}
	return textfmt.Quote(path)
}

// self returns the shell command that runs this program.
func self() string {
	path, err := os.Executable()
	if err != nil {
		return "firn"
	}
	return called(path)
}

func (f *fronts) write(w io.Writer, v readyView) {
	firn := self()
	fmt.Fprintf(w, "NBD   %s%s\n", v.NBD, f.notes(v))
	if v.ISCSI != "" {
		// With -s, iscsi-ls would ask every gateway for sizes, and fail at the first standby path.
		fmt.Fprintf(w, "iSCSI %s   iscsi-ls iscsi://%s\n", v.ISCSI, v.ISCSI)
	}
	fmt.Fprintf(w, "API   %s   %s status%s%s\n", v.API, firn, f.apiFlags(v.API), f.apiNote(v))
	if v.HTTP != "" {
		fmt.Fprintf(w, "HTTP  http://%s\n", v.HTTP)
	}
	for i, volume := range v.Volumes {
		if i == maxAnnounced {
			fmt.Fprintf(w, "\nand %d more: %s volume ls%s\n", len(v.Volumes)-i, firn, f.apiFlags(v.API))
			break
		}
		if volume.State == string(meta.Creating) {
			fmt.Fprintf(w, "\n%s, %s: not ready yet: %s\n", volume.Name, units.FormatSize(volume.SizeBytes),
				cmp.Or(volume.Waits, "it is being created"))
			continue
		}
		fmt.Fprintf(w, "\n%s, %s, %d %s. To mount it here:\n", volume.Name, units.FormatSize(volume.SizeBytes),
			volume.Replicas, textfmt.Plural(int(volume.Replicas), "replica"))
		for _, command := range f.mount(v, firn, volume.Name) {
			fmt.Fprintf(w, "  %s\n", command)
		}
		fmt.Fprintln(w, "By other programs:")
		for _, command := range f.commands(v, volume, lastDevice-i) {
			fmt.Fprintf(w, "  %s\n", command)
		}
	}
}

// lastDevice is the number of the last NBD device that the kernel creates by default. The example commands
// count down from it, because `firn attach` counts up from the first device.
const lastDevice = 15

// mount returns the commands that attach a new volume, make a file system on it and mount that.
func (f *fronts) mount(v readyView, firn, volume string) []string {
	attach := "sudo " + firn + " attach " + volume
	if v.NBD != api.DefaultNBD {
		attach += " --gateway " + textfmt.Quote(textfmt.Element(v.NBD))
	}
	if f.access.require {
		attach += " --tls-ca DIR/ca-cert.pem"
	}
	if f.access.require && f.flags.nbdTLS.ca != "" {
		attach += " --tls-cert DIR/client-cert.pem --tls-key DIR/client-key.pem"
	}
	return []string{attach, "sudo mkfs.ext4 /dev/firn/" + volume + "   # the first time: it erases the volume",
		"sudo mount /dev/firn/" + volume + " /mnt"}
}

// notes returns what a client has to know about the NBD address.
func (f *fronts) notes(v readyView) string {
	var notes []string
	if f.flags.advertiseNBD == "" && address.Everywhere(f.nbd.Addr()) {
		notes = append(notes, "and the machine's other addresses")
		if f.nbdAddr != "" && f.nbdAddr != v.NBD {
			notes = append(notes, "others are told "+f.nbdAddr)
		}
	}
	if f.access.require {
		notes = append(notes, "TLS; DIR below has ca-cert.pem")
	}
	if f.access.require && f.flags.nbdTLS.ca != "" {
		notes = append(notes, "client-cert.pem, client-key.pem")
	}
	if len(notes) == 0 {
		return ""
	}
	return "   (" + strings.Join(notes, ", ") + ")"
}

// apiNote returns a note with the API's advertised address, if that differs from v.API.
func (f *fronts) apiNote(v readyView) string {
	if f.apiAddr == "" || f.apiAddr == v.API {
		return ""
	}
	return "   (others are told " + f.apiAddr + ")"
}

// creation returns the command that creates a first volume.
func (f *fronts) creation(v readyView) string {
	return self() + " volume create demo 10G" + f.apiFlags(v.API)
}

// apiFlags returns the flags that a command needs to reach the API at addr.
func (f *fronts) apiFlags(addr string) string {
	out, t := "", &f.flags.tls
	if addr != api.DefaultAPI {
		out += " --api " + addr
	}
	if t.Cert != "" {
		out += fmt.Sprintf(" --tls-cert %s --tls-key %s --tls-ca %s", anywhere(t.Cert), anywhere(t.Key), anywhere(t.CA))
	} else if !address.IsLoopback(addr) {
		out += " --insecure"
	}
	return out
}

// anywhere makes a path absolute and quotes it for a shell, so that it works from any folder.
func anywhere(path string) string {
	if full, err := filepath.Abs(path); err == nil {
		path = full
	}
	return textfmt.Quote(path)
}

// commands returns example commands with which other programs use a volume. The commands work unchanged,
// except for the image file names and, where TLS is required, the folder DIR. device is the number of
// the NBD device for nbd-client.
func (f *fronts) commands(v readyView, of *api.Volume, device int) []string {
	volume := of.Name
	quoted := textfmt.Quote(f.uri(v.NBD, volume))
	out := []string{"nbdinfo " + quoted, "nbdcopy disk.img " + quoted}
	host, port, err := net.SplitHostPort(v.NBD)
	path, unix := strings.CutPrefix(v.NBD, "unix:")
	switch {
	case f.access.require && unix:
		// QEMU supports TLS over Unix sockets only with a host name.
	case f.access.require:
		out = append(out,
			fmt.Sprintf("qemu-img convert -n --object tls-creds-x509,id=t,endpoint=client,dir=DIR --target-image-opts disk.qcow2 driver=nbd,host=%s,port=%s,export=%s,tls-creds=t",
				host, port, volume))
	default:
		out = append(out, "qemu-img convert -n -O raw disk.qcow2 "+quoted)
		at := host + " " + port
		if unix {
			at = "-unix " + textfmt.Quote(path)
		}
		if unix || err == nil {
			// nbd-client does not ask the server for the block size, so pass it with -b. With a wrong block
			// size, partitions would be found at the wrong offsets.
			out = append(out, fmt.Sprintf("sudo modprobe nbd && sudo nbd-client %s /dev/nbd%d -N %s -b %d",
				at, device, volume, of.BlockSize))
		}
	}
	if v.ISCSI != "" && f.iscsi.auto && !of.Closed {
		out = append(out, fmt.Sprintf("sudo iscsiadm -m discovery -t st -p %s && sudo iscsiadm -m node -T %s -l",
			v.ISCSI, targets.AutomaticName(volume)))
	}
	return out
}

// uri returns the URI of an export, as libnbd expects it.
func (f *fronts) uri(addr, volume string) string {
	scheme, query := "nbd", url.Values{}
	if f.access.require {
		scheme = "nbds"
		query.Set("tls-certificates", "DIR")
	}
	if path, unix := strings.CutPrefix(addr, "unix:"); unix {
		scheme, addr = scheme+"+unix", ""
		query.Set("socket", path)
	}
	u := scheme + "://" + addr + "/" + url.PathEscape(volume)
	if len(query) > 0 {
		u += "?" + strings.ReplaceAll(query.Encode(), "+", "%20") // libnbd and QEMU do not read a plus as a space
	}
	return u
}
