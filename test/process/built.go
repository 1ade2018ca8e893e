package process

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// NetworkVariable is set for a test that has a network namespace of its own. It holds the path of the machine's.
const NetworkVariable = "FIRN_TEST_MACHINE_NETWORK"

// Online is like exec.Command, for a program that downloads modules or packages. It runs in the machine's network.
func Online(program string, args ...string) *exec.Cmd {
	if network := os.Getenv(NetworkVariable); network != "" {
		return exec.Command("nsenter", append([]string{"--net=" + network, program}, args...)...)
	}
	return exec.Command(program, args...)
}

// built returns the path of a program that is cached across test runs. folder names its subfolder in the
// user's cache directory. If the program is missing, built calls build to create it there. Concurrent
// callers wait for the build.
func built(folder, name string, build func(dir string) error) (string, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(cache, "firn-test", folder)
	program := filepath.Join(dir, name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	lock, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", err
	}
	if _, err := os.Stat(program); !errors.Is(err, os.ErrNotExist) {
		return program, err
	}
	return program, build(dir)
}

// Releases lists the commits whose builds tests use.
var Releases = []string{"e341eb7", "0ab793a", "de1e032", "25aaf92a", "53edff99"}

// Released returns the path of firn as it was at one of the Releases.
func Released(t testing.TB, commit string) string {
	t.Helper()
	if !slices.Contains(Releases, commit) {
		t.Fatalf("add %s to process.Releases", commit)
	}
	program, err := InstallRelease(commit)
	if err != nil {
		t.Fatal(err)
	}
	return program
}

// InstallRelease returns the path of firn as it was at a commit, which must be in the repository's
// history. The first call on a machine builds it, which takes minutes.
func InstallRelease(commit string) (string, error) {
	program, err := built("firn-"+commit, "firn", func(dir string) error {
		source, err := os.MkdirTemp(dir, "source-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(source)
		root, err := exec.Command("git", "rev-parse", "--show-toplevel").Output()
		if err != nil {
			return fmt.Errorf("the source of an earlier release comes from git: %w", err)
		}
		for _, args := range [][]string{
			{"git", "-C", strings.TrimSpace(string(root)), "archive", "--output", source + "/firn.tar", commit},
			{"tar", "-C", source, "-xf", source + "/firn.tar"},
			{"go", "build", "-C", source, "-o", filepath.Join(dir, "new"), "./cmd/firn"},
		} {
			if out, err := Online(args[0], args[1:]...).CombinedOutput(); err != nil {
				return fmt.Errorf("%s: %w\n%s", strings.Join(args, " "), err, out)
			}
		}
		return os.Rename(filepath.Join(dir, "new"), filepath.Join(dir, "firn"))
	})
	if err != nil {
		return "", fmt.Errorf("build firn %s (a shallow clone lacks it: git fetch --unshallow): %w", commit, err)
	}
	return program, nil
}
