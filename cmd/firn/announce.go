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
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/server"
)

// announcement tells how to use a gateway that has started.
type announcement struct {
	server.Started
	Config *server.FrontendConfig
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

// describe writes the addresses of the gateway, and commands for its first volumes.
func (a announcement) describe(w io.Writer) {
	firn := self()
	fmt.Fprintf(w, "NBD   %s%s\n", a.NBD, a.notes())
	if a.ISCSI != "" {
		// With -s, iscsi-ls would ask every gateway for sizes, and fail at the first standby path.
		fmt.Fprintf(w, "iSCSI %s   iscsi-ls iscsi://%s\n", a.ISCSI, a.ISCSI)
	}
	fmt.Fprintf(w, "API   %s   %s status%s%s\n", a.API, firn, a.Config.ClientFlags(a.API), a.apiNote())
	if a.HTTP != "" {
		fmt.Fprintf(w, "HTTP  http://%s\n", a.HTTP)
		fmt.Fprintf(w, "      sign in to the console: %s console%s\n", firn, a.Config.ClientFlags(a.API))
	}
	for i, volume := range a.Volumes {
		if i == maxAnnounced {
			fmt.Fprintf(w, "\nand %d more: %s volume ls%s\n", len(a.Volumes)-i, firn, a.Config.ClientFlags(a.API))
			break
		}
		if volume.State == string(meta.Creating) {
			fmt.Fprintf(w, "\n%s, %s: not ready yet: %s\n", volume.Name, units.FormatSize(volume.SizeBytes),
				cmp.Or(volume.Waits, "it is being created"))
			continue
		}
		fmt.Fprintf(w, "\n%s, %s, %d %s. To mount it here:\n", volume.Name, units.FormatSize(volume.SizeBytes),
			volume.Replicas, textfmt.Plural(int(volume.Replicas), "replica"))
		for _, command := range a.mount(firn, volume.Name) {
			fmt.Fprintf(w, "  %s\n", command)
		}
		fmt.Fprintln(w, "By other programs:")
		for _, command := range a.commands(volume, lastDevice-i) {
			fmt.Fprintf(w, "  %s\n", command)
		}
	}
}

// lastDevice is the number of the last NBD device that the kernel creates by default. The example commands
// count down from it, because `firn attach` counts up from the first device.
const lastDevice = 15

// mount returns the commands that attach a new volume, make a file system on it and mount that.
func (a announcement) mount(firn, volume string) []string {
	attach := "sudo " + firn + " attach " + volume
	if a.NBD != api.DefaultNBD {
		attach += " --gateway " + textfmt.Quote(textfmt.Element(a.NBD))
	}
	if a.NBDRequiresTLS {
		attach += " --tls-ca DIR/ca-cert.pem"
	}
	if a.NBDRequiresTLS && a.Config.NBDTLS.CA != "" {
		attach += " --tls-cert DIR/client-cert.pem --tls-key DIR/client-key.pem"
	}
	return []string{attach, "sudo mkfs.ext4 /dev/firn/" + volume + "   # the first time: it erases the volume",
		"sudo mount /dev/firn/" + volume + " /mnt"}
}

// notes returns what a client has to know about the NBD address.
func (a announcement) notes() string {
	var notes []string
	if a.Config.AdvertiseNBD == "" && a.NBDEverywhere {
		notes = append(notes, "and the machine's other addresses")
		if a.AdvertisedNBD != "" && a.AdvertisedNBD != a.NBD {
			notes = append(notes, "others are told "+a.AdvertisedNBD)
		}
	}
	if a.NBDRequiresTLS {
		notes = append(notes, "TLS; DIR below has ca-cert.pem")
	}
	if a.NBDRequiresTLS && a.Config.NBDTLS.CA != "" {
		notes = append(notes, "client-cert.pem, client-key.pem")
	}
	if len(notes) == 0 {
		return ""
	}
	return "   (" + strings.Join(notes, ", ") + ")"
}

// apiNote returns a note with the API's advertised address, if that differs from a.API.
func (a announcement) apiNote() string {
	if a.AdvertisedAPI == "" || a.AdvertisedAPI == a.API {
		return ""
	}
	return "   (others are told " + a.AdvertisedAPI + ")"
}

// creation returns the command that creates a first volume.
func (a announcement) creation() string {
	return self() + " volume create demo 10G" + a.Config.ClientFlags(a.API)
}

// commands returns example commands with which other programs use a volume. The commands work unchanged,
// except for the image file names and, where TLS is required, the folder DIR. device is the number of
// the NBD device for nbd-client.
func (a announcement) commands(of *api.Volume, device int) []string {
	volume := of.Name
	quoted := textfmt.Quote(a.uri(a.NBD, volume))
	out := []string{"nbdinfo " + quoted, "nbdcopy disk.img " + quoted}
	host, port, err := net.SplitHostPort(a.NBD)
	path, unix := strings.CutPrefix(a.NBD, "unix:")
	switch {
	case a.NBDRequiresTLS && unix:
		// QEMU supports TLS over Unix sockets only with a host name.
	case a.NBDRequiresTLS:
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
	if target := a.Targets[volume]; target != "" {
		out = append(out, fmt.Sprintf("sudo iscsiadm -m discovery -t st -p %s && sudo iscsiadm -m node -T %s -l",
			a.ISCSI, target))
	}
	return out
}

// uri returns the URI of an export, as libnbd expects it.
func (a announcement) uri(addr, volume string) string {
	scheme, query := "nbd", url.Values{}
	if a.NBDRequiresTLS {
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
