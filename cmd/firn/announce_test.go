package main

import (
	"bytes"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
)

// TestAnnouncedCommands checks that the printed commands work.
func TestAnnouncedCommands(t *testing.T) {
	listen := func(network, addr string) net.Listener {
		t.Helper()
		l, err := net.Listen(network, addr)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l
	}
	port := func(l net.Listener) string {
		_, port, _ := net.SplitHostPort(l.Addr().String())
		return port
	}
	loopback, all, socket := listen("tcp", "127.0.0.1:0"), listen("tcp", "0.0.0.0:0"),
		listen("unix", filepath.Join(t.TempDir(), "my socket+,"))
	localAPI, allAPI, iscsi := listen("tcp", "127.0.0.1:0"), listen("tcp", "0.0.0.0:0"), listen("tcp", "0.0.0.0:0")
	here, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		f    fronts
		want []string
		not  []string
	}{
		"loopback": {fronts{nbd: loopback, api: localAPI}, []string{
			"NBD   127.0.0.1:" + port(loopback) + "\n",
			self() + " status --api 127.0.0.1:" + port(localAPI) + "\n",
			"  sudo " + self() + " attach v --gateway 127.0.0.1:" + port(loopback) +
				"\n  sudo mkfs.ext4 /dev/firn/v   # the first time: it erases the volume\n  sudo mount /dev/firn/v /mnt\n",
			"  nbdinfo nbd://127.0.0.1:" + port(loopback) + "/v\n",
			"  nbdcopy disk.img nbd://127.0.0.1:" + port(loopback) + "/v\n",
			"  qemu-img convert -n -O raw disk.qcow2 nbd://127.0.0.1:" + port(loopback) + "/v\n",
			"  sudo modprobe nbd && sudo nbd-client 127.0.0.1 " + port(loopback) + " /dev/nbd15 -N v -b 512\n",
			" /dev/nbd14 -N large -b 4096\n",
		}, []string{"nbds", "[::]"}},
		"every address": {fronts{nbd: all, api: allAPI, http: all, iscsi: iscsiFront{l: iscsi, auto: true}}, []string{
			"NBD   127.0.0.1:" + port(all) + "   (and the machine's other addresses)\n",
			"iSCSI 127.0.0.1:" + port(iscsi) + "   iscsi-ls iscsi://127.0.0.1:" + port(iscsi) + "\n",
			"API   127.0.0.1:" + port(allAPI) + "   " + self() + " status --api 127.0.0.1:" + port(allAPI) + "\n",
			"HTTP  http://127.0.0.1:" + port(all) + "\n",
			"  nbdinfo nbd://127.0.0.1:" + port(all) + "/v\n",
			"  sudo iscsiadm -m discovery -t st -p 127.0.0.1:" + port(iscsi) +
				" && sudo iscsiadm -m node -T iqn.2026-11.io.firn:v -l\n",
		}, []string{"[::]", "0.0.0.0"}},
		"advertised": {fronts{nbd: all, api: localAPI, flags: frontFlags{advertiseNBD: "gw1:10809"}}, []string{
			"NBD   gw1:10809\n", "  nbdinfo nbd://gw1:10809/v\n", " sudo nbd-client gw1 10809 /dev/nbd15 -N v -b 512\n",
			" /dev/nbd14 -N large -b 4096\n",
		}, []string{"127.0.0.1:" + port(all)}},
		"TLS": {fronts{nbd: loopback, api: localAPI, access: nbdAccess{require: true},
			flags: frontFlags{nbdTLS: nbdTLSFlags{ca: "x"}, advertiseNBD: "gw1:10809",
				tls: certs.Mutual{Cert: "/my certs/c.pem", Key: "k.pem", CA: "/a.pem"}}}, []string{
			"NBD   gw1:10809   (TLS; DIR below has ca-cert.pem, client-cert.pem, client-key.pem)\n",
			"  nbdinfo 'nbds://gw1:10809/v?tls-certificates=DIR'\n",
			"  qemu-img convert -n --object tls-creds-x509,id=t,endpoint=client,dir=DIR --target-image-opts disk.qcow2 driver=nbd,host=gw1,port=10809,export=v,tls-creds=t\n",
			" --tls-cert '/my certs/c.pem' --tls-key " + here + "/k.pem --tls-ca /a.pem\n",
			" attach v --gateway gw1:10809 --tls-ca DIR/ca-cert.pem --tls-cert DIR/client-cert.pem --tls-key DIR/client-key.pem\n",
		}, []string{" nbd://", "nbd-client"}},
		"unix": {fronts{nbd: socket, api: localAPI}, []string{
			"NBD   unix:" + socket.Addr().String() + "\n", "  nbdinfo 'nbd+unix:///v?socket=%2F",
			"%2Fmy%20socket%2B%2C'\n", " attach v --gateway '\"unix:" + socket.Addr().String() + "\"'\n",
			" sudo nbd-client -unix '" + socket.Addr().String() + "' /dev/nbd15 -N v -b 512\n",
			" /dev/nbd14 -N large -b 4096\n",
		}, nil},
		"unix, TLS": {fronts{nbd: socket, api: localAPI, access: nbdAccess{require: true}},
			[]string{"  nbdinfo 'nbds+unix:///v?socket=", "&tls-certificates=DIR'"}, []string{"qemu-img"}},
	} {
		var out bytes.Buffer
		v := c.f.view(block.ClusterID{})
		v.Volumes = []*api.Volume{{Name: "v", SizeBytes: 1 << 30, BlockSize: 512, Replicas: 1},
			{Name: "large", SizeBytes: 1 << 30, BlockSize: 4096, Replicas: 1}}
		c.f.write(&out, v)
		for _, want := range c.want {
			if !strings.Contains(out.String(), want) {
				t.Errorf("%s: no %q in\n%s", name, want, &out)
			}
		}
		for _, not := range c.not {
			if strings.Contains(out.String(), not) {
				t.Errorf("%s: %q in\n%s", name, not, &out)
			}
		}
	}
	if got := address.Reached(socket.Addr()); !strings.HasPrefix(got, "unix:/") {
		t.Errorf("a unix socket is spelled %q", got)
	}
}

// TestFirstVolume checks that the command for the first volume names the API if it is not at the
// default address.
func TestFirstVolume(t *testing.T) {
	for api, want := range map[string]string{
		"127.0.0.1:7400": self() + " volume create demo 10G",
		"127.0.0.1:7401": self() + " volume create demo 10G --api 127.0.0.1:7401",
	} {
		if got := (&fronts{}).creation(readyView{API: api}); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

// TestStatusSpellsAUnixSocket checks that the address in `firn status` can be passed to --gateway.
func TestStatusSpellsAUnixSocket(t *testing.T) {
	parts := daemon.Stack{Log: slog.New(slog.DiscardHandler)}
	path := filepath.Join(t.TempDir(), "s")
	f := frontFlags{nbd: "unix:" + path, api: "127.0.0.1:0"}
	opened, err := f.listen(t.Context(), &parts, nil)
	if err != nil {
		t.Fatal(err)
	}
	if opened.nbdAddr != "unix:"+path {
		t.Errorf("%q", opened.nbdAddr)
	}
	if err := parts.Close(); err != nil {
		t.Error(err)
	}
}

// TestCalled checks that a program that sudo would not find is called by its path.
func TestCalled(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "my programs")
	program := filepath.Join(dir, "firn")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(program, nil, 0o700); err != nil {
		t.Fatal(err)
	}
	if got := called(program); got != "'"+program+"'" {
		t.Errorf("one in no folder of commands is called %s", got)
	}
	was := commandDirs
	defer func() { commandDirs = was }()
	commandDirs = []string{"/none", dir}
	if got := called(program); got != "firn" {
		t.Errorf("one that is installed is called %s", got)
	}
}
