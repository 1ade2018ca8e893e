//go:build suites

package kubelab

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// programs is the module that pins Kubernetes, the sidecars and Helm.
var programs = filepath.Join(top, "test/kubernetes/programs")

const nodePackages = "systemd-sysv,udev,kmod,iproute2,nftables,procps,socat,busybox-static,containerd,runc," +
	"containernetworking-plugins,e2fsprogs,tiny-initramfs,linux-image-cloud-amd64"

// cached returns the path of a file that outlives the lab.
func cached(name string) (string, error) {
	dir, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	dir = filepath.Join(dir, "firn-test", "kubernetes")
	return filepath.Join(dir, name), os.MkdirAll(dir, 0o755)
}

func buildFirn(dir string) error {
	if process.Firn != "" {
		return nil
	}
	progress("building firn")
	process.Firn = dir + "/firn"
	_, err := output("go", "build", "-ldflags=-s -w", "-o", process.Firn, "firn.io/firn/cmd/firn")
	return err
}

// buildPrograms builds packages of the module programs, and returns the folder of the executables.
// Without inlining and DWARF, they compile much faster.
func buildPrograms(packages ...string) (string, error) {
	dir, err := cached("bin")
	if err != nil {
		return "", err
	}
	version, err := output("go", "-C", programs, "list", "-m", "-f", "{{.Version}}", "k8s.io/kubernetes")
	if err != nil {
		return "", err
	}
	link := fmt.Sprintf("-ldflags=-s -w -X %[1]s.gitVersion=%[2]s -X %[1]s.gitMajor=1 -X %[1]s.gitMinor=%[3]s",
		"k8s.io/component-base/version", version, strings.Split(version, ".")[1])
	_, err = output("env", append([]string{"GOGC=400", "go", "-C", programs, "build", "-trimpath", "-buildvcs=false",
		"-gcflags=all=-l -dwarf=false", link, "-o", dir + "/"}, packages...)...)
	return dir, err
}

// program builds a package of the module programs, and returns the executable.
func program(t *testing.T, pkg string) string {
	t.Helper()
	dir, err := buildPrograms(pkg)
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, filepath.Base(pkg))
}

// debian returns a tar archive of a minimal Debian 13 with the packages.
func debian(packages string) (string, error) {
	archive, err := cached(fmt.Sprintf("trixie-%.4x.tar", sha256.Sum256([]byte(packages))))
	if err != nil {
		return "", err
	}
	if _, err := os.Stat(archive); err == nil {
		return archive, nil
	}
	progress("installing Debian with %s", packages)
	if _, err := output("mmdebstrap", "--variant=minbase", "--format=tar", "--dpkgopt=path-exclude=/usr/share/doc/*",
		"--dpkgopt=path-exclude=/usr/share/man/*", "--dpkgopt=path-exclude=/usr/share/locale/*",
		"--dpkgopt=force-unsafe-io", "--include="+packages, "trixie", archive+".new"); err != nil {
		return "", err
	}
	return archive, os.Rename(archive+".new", archive)
}

// downloadModules gets the modules of what the tests build themselves, since they have no network.
func downloadModules() error {
	_, err := output("sh", "-ec", `go -C "$0" mod download
		for file in go.mod go.sum; do git show "$1:$file" >"$2/$file"; done
		go -C "$2" mod download`, programs, beforeKeeperPods, lab)
	return err
}

// buildLab fills the lab's folder with what scripts/cluster needs.
func buildLab() error {
	for _, dir := range []string{"bin", "logs", "blobs", "tags", "root"} {
		if err := os.Mkdir(filepath.Join(lab, dir), 0o755); err != nil {
			return err
		}
	}
	progress("building Kubernetes, the sidecars and Helm; the first time, that may take half an hour")
	if err := downloadModules(); err != nil {
		return err
	}
	bin, err := buildPrograms("./kube", "tool")
	if err != nil {
		return err
	}
	snapshots, err := output("go", "-C", programs, "list", "-m", "-f", "{{.Dir}}",
		"github.com/kubernetes-csi/external-snapshotter/client/v8")
	if err != nil {
		return err
	}
	err = os.Symlink(snapshots+"/config/crd", lab+"/crds")
	for _, name := range []string{"kubectl", "kube-apiserver", "kube-controller-manager", "kube-scheduler"} {
		err = errors.Join(err, os.Symlink("kube", lab+"/bin/"+name))
	}
	for _, name := range []string{"kube", "helm", "snapshot-controller"} {
		err = errors.Join(err, os.Symlink(bin+"/"+name, lab+"/bin/"+name))
	}
	if err != nil {
		return err
	}
	root, err := debian(nodePackages)
	if err != nil {
		return err
	}
	if _, err := output("tar", "-xf", root, "-C", lab+"/root"); err != nil {
		return err
	}
	progress("building the images")
	return addImages(bin)
}
