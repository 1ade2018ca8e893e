package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"firn.io/firn/test/process"
)

// needTools lists the parts that need more than Go and git.
var needTools = []string{"staticcheck", "race", "smoke", "e2e", "life", "guest", "ucx"}

// tool is a program that tests use, or the pattern of a file's path, and the Debian package that contains it.
type tool struct{ program, debian string }

// needed has what each level adds to those below.
var needed = [...][]tool{
	smoke: {{"nbdcopy", "libnbd-bin"}, {"qemu-img", "qemu-utils"}, {"iscsi-ls", "libiscsi-bin"},
		{"/usr/lib/*/qemu/block-iscsi.so", "qemu-block-extra"}},
	e2e: {{"git", "git"}, {"gcc", "gcc"}, {"/usr/lib/*/crt1.o", "libc6-dev"}, {"strace", "strace"},
		{"/usr/lib/python3/dist-packages/nbd.py", "python3-libnbd"}, {"fio", "fio"}, {"chromium", "chromium"},
		{"nbdkit", "nbdkit"}, {"mkfs.ext4", "e2fsprogs"}, {"mkfs.xfs", "xfsprogs"}, {"mkfs.btrfs", "btrfs-progs"},
		{"etcd", "etcd-server"}, {"fusermount3", "fuse3"}, {"losetup", "mount"}, {"sg_persist", "sg3-utils"},
		{"/usr/include/ucp/api/ucp.h", "libucx-dev"}, {"sfdisk", "fdisk"}, {"unshare", "util-linux"},
		{"ip", "iproute2"}, {"cryptsetup", "cryptsetup-bin"}, {"promtool", "prometheus"},
		{"/usr/share/bash-completion/bash_completion", "bash-completion"}, {"zsh", "zsh"}, {"fish", "fish"},
		{"docker-compose", "docker-compose"}, {"nbd-client", "nbd-client"}},
	system: {{"tgtd", "tgt"}, {"iscsiadm", "open-iscsi"}, {"multipathd", "multipath-tools"},
		{"virt-qemu-run", "libvirt-daemon-driver-qemu"}, {"busybox", "busybox-static"}, {"nft", "nftables"},
		{"dockerd", "docker.io"}, {"qemu-system-x86_64", "qemu-system-x86"},
		{"dh", "debhelper"}, {"lintian", "lintian"}, {"mmdebstrap", "mmdebstrap"}, {"pg_ctlcluster", "postgresql"},
		{"restic", "restic"}, {"borg", "borgbackup"}, {"virtnbdbackup", "virtnbdbackup"}, {"make", "make"},
		{"tcc", "tcc"}, {"sqlite3", "sqlite3"}, {"/etc/libibverbs.d/rxe.driver", "ibverbs-providers"}},
	long: {{"qemu-aarch64-static", "qemu-user-static"}},
}

// neededKubelab lists what only test/kubelab uses.
var neededKubelab = []tool{{"curl", "curl"}, {"openssl", "openssl"}, {"psql", "postgresql-client"}}

// tools provides what the tests of a level need.
func (r *runner) tools(l level, more ...tool) bool {
	if *kubelab {
		more = append(more, neededKubelab...)
	}
	if l >= e2e && os.Geteuid() != 0 {
		r.fail("these tests need root, for network namespaces, mounts and loop devices; `make test` does not")
		return false
	}
	ok := r.step("Debian packages", func() error { return r.install(append(slices.Concat(needed[:l+1]...), more...)) })
	if ok && l >= smoke {
		ok = r.step("S3 server (built once)", func() error { _, err := process.InstallS3(); return err })
	}
	if ok && l >= e2e { // tests that compile something cannot download from their namespaces
		ok = r.step("Go modules", command("go", "mod", "download")) &&
			r.step("network namespaces", command("env", append(slices.Clone(ownNetwork), "true")...))
	}
	return ok
}

// buildOthers builds the programs that the long end-to-end tests would build at their first use, beside other tests.
func (r *runner) buildOthers() {
	build := func(name string, install func() (string, error)) {
		r.step(name+" (built once)", func() error { _, err := install(); return err })
	}
	for _, commit := range process.Releases {
		build("firn "+commit, func() (string, error) { return process.InstallRelease(commit) })
	}
	build("Docker Compose", process.InstallCompose)
	build("oapi-codegen", process.InstallOpenAPIGenerator)
	if r.level == long {
		build("MinIO", process.InstallMinIO)
	}
}

func (r *runner) install(tools []tool) (err error) {
	lack := missing(tools)
	if len(lack) > 0 && os.Geteuid() == 0 && found("apt-get") {
		r.printf("     installing %s", strings.Join(lack, " "))
		err = errors.Join(command("apt-get", "update")(), command("env", append([]string{
			"DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "-y", "--no-install-recommends"}, lack...)...)())
		lack = missing(tools)
	}
	if len(lack) > 0 {
		return errors.Join(fmt.Errorf("some are missing; install them with\n  sudo apt-get install %s",
			strings.Join(lack, " ")), err)
	}
	return nil
}

func missing(tools []tool) (packages []string) {
	for _, t := range tools {
		if !found(t.program) {
			packages = append(packages, t.debian)
		}
	}
	slices.Sort(packages)
	return slices.Compact(packages)
}

func found(program string) bool {
	if filepath.IsAbs(program) {
		files, _ := filepath.Glob(program) // the patterns are valid
		return len(files) > 0
	}
	_, err := exec.LookPath(program)
	return err == nil
}
