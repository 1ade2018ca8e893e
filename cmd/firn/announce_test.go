package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/internal/certs"
	"firn.io/firn/server"
)

// TestAnnouncedCommands checks that the printed commands work.
func TestAnnouncedCommands(t *testing.T) {
	const local, localAPI, socket = "127.0.0.1:1001", "127.0.0.1:1002", "/run/my socket+,"
	here, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		a    announcement
		want []string
		not  []string
	}{
		"loopback": {announcement{server.Started{NBD: local, API: localAPI},
			&server.FrontendConfig{}}, []string{
			"NBD   127.0.0.1:1001\n",
			self() + " status --api 127.0.0.1:1002\n",
			"  sudo " + self() + " attach v --gateway 127.0.0.1:1001\n  sudo mkfs.ext4 /dev/firn/v   # the first time: it erases the volume\n  sudo mount /dev/firn/v /mnt\n",
			"  nbdinfo nbd://127.0.0.1:1001/v\n",
			"  nbdcopy disk.img nbd://127.0.0.1:1001/v\n",
			"  qemu-img convert -n -O raw disk.qcow2 nbd://127.0.0.1:1001/v\n",
			"  sudo modprobe nbd && sudo nbd-client 127.0.0.1 1001 /dev/nbd15 -N v -b 512\n",
			" /dev/nbd14 -N large -b 4096\n",
		}, []string{"nbds", "[::]"}},
		"every address": {announcement{server.Started{NBD: local, API: localAPI, HTTP: local, ISCSI: "127.0.0.1:1003",
			NBDEverywhere: true, Targets: map[string]string{"v": "iqn.2026-11.io.firn:v"}},
			&server.FrontendConfig{}}, []string{
			"NBD   127.0.0.1:1001   (and the machine's other addresses)\n",
			"iSCSI 127.0.0.1:1003   iscsi-ls iscsi://127.0.0.1:1003\n",
			"API   127.0.0.1:1002   " + self() + " status --api 127.0.0.1:1002\n",
			"HTTP  http://127.0.0.1:1001\n",
			"  nbdinfo nbd://127.0.0.1:1001/v\n",
			"  sudo iscsiadm -m discovery -t st -p 127.0.0.1:1003 && sudo iscsiadm -m node -T iqn.2026-11.io.firn:v -l\n",
		}, []string{"[::]", "0.0.0.0"}},
		"advertised": {announcement{server.Started{NBD: "gw1:10809", API: localAPI, NBDEverywhere: true},
			&server.FrontendConfig{AdvertiseNBD: "gw1:10809"}}, []string{
			"NBD   gw1:10809\n", "  nbdinfo nbd://gw1:10809/v\n", " sudo nbd-client gw1 10809 /dev/nbd15 -N v -b 512\n",
			" /dev/nbd14 -N large -b 4096\n",
		}, []string{"127.0.0.1:1001"}},
		"TLS": {announcement{server.Started{NBD: "gw1:10809", API: localAPI, NBDRequiresTLS: true},
			&server.FrontendConfig{NBDTLS: server.NBDTLSConfig{CA: "x"}, AdvertiseNBD: "gw1:10809",
				TLS: certs.Mutual{Cert: "/my certs/c.pem", Key: "k.pem", CA: "/a.pem"}}}, []string{
			"NBD   gw1:10809   (TLS; DIR below has ca-cert.pem, client-cert.pem, client-key.pem)\n",
			"  nbdinfo 'nbds://gw1:10809/v?tls-certificates=DIR'\n",
			"  qemu-img convert -n --object tls-creds-x509,id=t,endpoint=client,dir=DIR --target-image-opts disk.qcow2 driver=nbd,host=gw1,port=10809,export=v,tls-creds=t\n",
			" --tls-cert '/my certs/c.pem' --tls-key " + here + "/k.pem --tls-ca /a.pem\n",
			" attach v --gateway gw1:10809 --tls-ca DIR/ca-cert.pem --tls-cert DIR/client-cert.pem --tls-key DIR/client-key.pem\n",
		}, []string{" nbd://", "nbd-client"}},
		"unix": {announcement{server.Started{NBD: "unix:" + socket, API: localAPI},
			&server.FrontendConfig{}}, []string{
			"NBD   unix:" + socket + "\n", "  nbdinfo 'nbd+unix:///v?socket=%2F",
			"%2Fmy%20socket%2B%2C'\n", " attach v --gateway '\"unix:" + socket + "\"'\n",
			" sudo nbd-client -unix '" + socket + "' /dev/nbd15 -N v -b 512\n",
			" /dev/nbd14 -N large -b 4096\n",
		}, nil},
		"unix, TLS": {announcement{server.Started{NBD: "unix:" + socket, API: localAPI, NBDRequiresTLS: true},
			&server.FrontendConfig{}},
			[]string{"  nbdinfo 'nbds+unix:///v?socket=", "&tls-certificates=DIR'"}, []string{"qemu-img"}},
	} {
		var out bytes.Buffer
		c.a.Volumes = []*api.Volume{{Name: "v", SizeBytes: 1 << 30, BlockSize: 512, Replicas: 1},
			{Name: "large", SizeBytes: 1 << 30, BlockSize: 4096, Replicas: 1}}
		c.a.describe(&out)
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
}

// TestFirstVolume checks that the command for the first volume names the API if it is not at the
// default address.
func TestFirstVolume(t *testing.T) {
	for api, want := range map[string]string{
		"127.0.0.1:7400": self() + " volume create demo 10G",
		"127.0.0.1:7401": self() + " volume create demo 10G --api 127.0.0.1:7401",
	} {
		if got := (announcement{server.Started{API: api}, &server.FrontendConfig{}}).creation(); got != want {
			t.Errorf("%q, want %q", got, want)
		}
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
