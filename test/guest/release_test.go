//go:build long

package guest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestRelease makes the release twice, in different folders. The files must be identical, and
// lintian must find no fault in the packages. Then it installs the program with `go install`, in a
// clone and by module path.
func TestRelease(t *testing.T) {
	dir := t.TempDir()
	in := func(folder, script string) string {
		t.Helper()
		return process.Run(t, "sh", "-ec", "cd "+folder+"; "+script)
	}
	a, b := filepath.Join(dir, "a"), filepath.Join(dir, "another/folder")
	var sums [2]string
	process.Run(t, "git", "clone", "-q", "../..", a)
	process.Run(t, "git", "clone", "-q", a, b) // the origin may have another commit by now
	for i, clone := range []string{a, b} {
		in(clone, "make release")
		sums[i] = in(clone, "cat dist/release/SHA256SUMS")
	}
	if sums[0] != sums[1] || strings.Count(sums[0], "\n") != 5 {
		t.Errorf("two builds of the same commit:\n%s\n%s", sums[0], sums[1])
	}
	if found := in(a, "lintian --allow-root dist/release/*.deb"); found != "" {
		t.Errorf("lintian:\n%s", found)
	}

	commit := strings.TrimSpace(in(a, "git rev-parse HEAD"))
	t.Setenv("GOBIN", dir)
	t.Setenv("CGO_ENABLED", "0")
	t.Setenv("GOFLAGS", "-trimpath") // as in the release, whose compiled packages are used again
	in(a, "go install ./cmd/firn")
	if said := process.Run(t, filepath.Join(dir, "firn"), "version"); !strings.Contains(said, commit) {
		t.Errorf("installed in a clone of %s:\n%s", commit, said)
	}

	// A module proxy is a folder of files with these names. A module ends where another one begins.
	release := "v" + strings.TrimSpace(in(a, `sed -n 's/^const release = "\(.*\)"/\1/p' cmd/firn/version.go`))
	proxy := filepath.Join(dir, "proxy/firn.io/firn/@v")
	if err := os.MkdirAll(proxy, 0o755); err != nil {
		t.Fatal(err)
	}
	in(a, "git archive --format=zip --prefix=firn.io/firn@"+release+"/ -o "+proxy+"/"+
		release+".zip HEAD ':!test/embed' ':!test/kubernetes'; cp go.mod "+proxy+"/"+release+".mod")
	for name, text := range map[string]string{release + ".info": `{"Version":"` + release + `"}`, "list": release + "\n"} {
		if err := os.WriteFile(filepath.Join(proxy, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	// The machine's own proxies come last. Other modules come from the module cache.
	others := strings.Fields(process.Run(t, "go", "env", "GOMODCACHE", "GOPROXY"))
	t.Setenv("GOPROXY", "file://"+filepath.Join(dir, "proxy")+",file://"+others[0]+"/cache/download,"+others[1])
	t.Setenv("GONOSUMDB", "firn.io")
	t.Setenv("GOMODCACHE", filepath.Join(dir, "modules"))
	t.Setenv("GOFLAGS", "-trimpath -modcacherw")
	in(dir, "go install firn.io/firn/cmd/firn@"+release)
	if said := process.Run(t, filepath.Join(dir, "firn"), "--version"); said != "firn version "+release[1:]+"\n" {
		t.Errorf("installed by module path as %s:\n%s", release, said)
	}
}

// TestArm64 runs the program for arm64 by emulation: it writes to a volume, starts again, and reads.
func TestArm64(t *testing.T) {
	dir := t.TempDir()
	process.Run(t, "env", "CGO_ENABLED=0", "GOARCH=arm64", "go", "build", "-o", dir+"/firn", "firn.io/firn/cmd/firn")
	s := process.ServeBy(t, "qemu-aarch64-static", dir+"/firn", "up", "--json", "--data", dir+"/data",
		"--nbd", process.Addr(t), "--api", process.Addr(t), "--http", process.Addr(t), "--volume", "v=64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 0xab 1M 4M", "-c", "flush", s.URI("v"))
	s.Kill()
	s = s.Again()
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 0xab 1M 4M", s.URI("v"))
}
