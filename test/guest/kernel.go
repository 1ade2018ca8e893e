package guest

import (
	"cmp"
	"debug/elf"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"

	"firn.io/firn/test/process"
)

// kernel is an unpacked Debian kernel package.
type kernel struct {
	// root holds boot/ and lib/modules/.
	root, version string
	// modules maps module names, with _ for -, to their files. The file is "" if the module is
	// built into the kernel.
	modules map[string]string
}

// Package names of kernels for the installed Debian release.
const (
	// cloudKernel is the kernel for virtual machines.
	cloudKernel = "linux-image-cloud-amd64"
	// fullKernel has device handlers for SCSI, which cloudKernel lacks.
	fullKernel = "linux-image-amd64"
	// kernel612 is the kernel of Debian 13, which Debian 12 also offers.
	kernel612 = "linux-image-6.12-cloud-amd64"
)

// kernelRoots maps these packages to their folders in the cache.
var kernelRoots = map[string]string{cloudKernel: "kernel", fullKernel: "kernel-full", kernel612: "kernel-6.12"}

// findKernel returns the kernel of a package from this user's cache. If necessary, it downloads the
// package there, without installing it.
func findKernel(name string) (*kernel, error) {
	root, err := findPackage(name)
	if err != nil {
		return nil, err
	}
	return openKernel(root)
}

// findPackage returns the folder with the unpacked files of a Debian package. For a kernel, these
// are the files of the image package that it depends on.
func findPackage(name string) (string, error) {
	return cached(cmp.Or(kernelRoots[name], name), func(dir, to string) error {
		err := fetchPackage(dir, name, to)
		if err != nil && process.Online("apt-get", "update").Run() == nil {
			err = fetchPackage(dir, name, to) // the machine's package lists were missing or old
		}
		if err != nil {
			return fmt.Errorf("fetch the package %s: %w", name, err)
		}
		return nil
	})
}

// cached returns the path of a file or folder in this user's cache. If it is missing, cached calls
// create, which must create it atomically at the path to. dir is a folder for intermediate files.
func cached(name string, create func(dir, to string) error) (string, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = filepath.Join(os.TempDir(), fmt.Sprintf("cache-%d", os.Getuid()))
	}
	dir := filepath.Join(cache, "firn-guest")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	lock, err := os.Create(filepath.Join(dir, "lock"))
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", err
	}
	to := filepath.Join(dir, name)
	if _, err := os.Stat(to); err == nil {
		return to, nil
	}
	return to, create(dir, to)
}

var dependsOnImage = regexp.MustCompile(`Depends: (linux-image-\S+)`)

// imagePackage returns the name of the package that contains the kernel itself.
func imagePackage(name string) (string, error) {
	out, err := exec.Command("apt-cache", "depends", name).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("apt-cache: %w\n%s", err, out)
	}
	found := dependsOnImage.FindSubmatch(out)
	if found == nil {
		return "", fmt.Errorf("apt-cache names no image:\n%s", out)
	}
	return string(found[1]), nil
}

func fetchPackage(dir, name, root string) error {
	if kernelRoots[name] != "" {
		var err error
		if name, err = imagePackage(name); err != nil {
			return err
		}
	}
	work, err := os.MkdirTemp(dir, "fetch-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	get := process.Online("apt-get", "-o", "APT::Sandbox::User=root", "download", name)
	get.Dir = work
	if out, err := get.CombinedOutput(); err != nil {
		return fmt.Errorf("apt-get download: %w\n%s", err, out)
	}
	debs, err := filepath.Glob(filepath.Join(work, "*.deb"))
	if err != nil || len(debs) != 1 {
		return fmt.Errorf("apt-get left %d packages: %v", len(debs), err)
	}
	unpacked := filepath.Join(work, "root")
	if out, err := exec.Command("dpkg", "-x", debs[0], unpacked).CombinedOutput(); err != nil {
		return fmt.Errorf("dpkg: %w\n%s", err, out)
	}
	// Newer kernels have compressed modules, which neither the function depends nor busybox can read.
	if out, err := exec.Command("find", unpacked, "-name", "*.ko.xz", "-exec", "busybox", "unxz", "{}",
		"+").CombinedOutput(); err != nil {
		return fmt.Errorf("unxz: %w\n%s", err, out)
	}
	return os.Rename(unpacked, root)
}

func openKernel(root string) (*kernel, error) {
	images, err := filepath.Glob(filepath.Join(root, "boot/vmlinuz-*"))
	if err != nil || len(images) != 1 {
		return nil, fmt.Errorf("%s holds %d kernels: %v", root, len(images), err)
	}
	k := &kernel{root: root, version: strings.TrimPrefix(filepath.Base(images[0]), "vmlinuz-"),
		modules: map[string]string{}}
	err = filepath.WalkDir(k.file(""), func(path string, d fs.DirEntry, err error) error {
		if name, ok := strings.CutSuffix(filepath.Base(path), ".ko"); ok && err == nil {
			k.modules[moduleName(name)] = path
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	within, err := os.ReadFile(k.file("modules.builtin"))
	for _, path := range strings.Fields(string(within)) {
		k.modules[moduleName(strings.TrimSuffix(filepath.Base(path), ".ko"))] = ""
	}
	return k, err
}

// file returns the path of a file in the folder of the kernel's modules.
func (k *kernel) file(name string) string {
	return filepath.Join(k.root, "lib/modules", k.version, name)
}

func (k *kernel) image() string { return filepath.Join(k.root, "boot", "vmlinuz-"+k.version) }

func moduleName(name string) string { return strings.ReplaceAll(name, "-", "_") }

// depends returns the modules that a module file names as its dependencies in .modinfo.
func depends(path string) ([]string, error) {
	f, err := elf.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	section := f.Section(".modinfo")
	if section == nil {
		return nil, fmt.Errorf("%s has no .modinfo", path)
	}
	text, err := section.Data()
	if err != nil {
		return nil, err
	}
	for _, field := range strings.Split(string(text), "\x00") {
		if list, ok := strings.CutPrefix(field, "depends="); ok && list != "" {
			return strings.Split(list, ","), nil
		}
	}
	return nil, nil
}

// addModules adds modules, their dependencies and modules.dep to a.
func (k *kernel) addModules(a *archive, names []string) error {
	done := map[string]bool{}
	var lines strings.Builder
	base := "lib/modules/" + k.version
	var closure func(name string) ([]string, error)
	closure = func(name string) ([]string, error) {
		path, ok := k.modules[moduleName(name)]
		if !ok {
			return nil, fmt.Errorf("kernel %s has no module %s", k.version, name)
		}
		if path == "" {
			return nil, nil
		}
		needs, err := depends(path)
		if err != nil {
			return nil, err
		}
		var all []string
		for _, n := range needs {
			below, err := closure(n)
			if err != nil {
				return nil, err
			}
			all = append(append(all, filepath.Base(k.modules[moduleName(n)])), below...)
		}
		if !done[path] {
			done[path] = true
			fmt.Fprintf(&lines, "%s: %s\n", filepath.Base(path), strings.Join(all, " "))
			return all, a.file(base+"/"+filepath.Base(path), path)
		}
		return all, nil
	}
	for _, name := range names {
		if _, err := closure(name); err != nil {
			return err
		}
	}
	a.text(base+"/modules.dep", lines.String())
	return a.file(base+"/modules.builtin", k.file("modules.builtin"))
}
