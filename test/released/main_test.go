//go:build smoke || e2e || system || long

package released

import (
	"errors"
	"net"
	"os"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

func TestMain(m *testing.M) { os.Exit(process.Main(m)) }

// reserve keeps other runs of these tests away from the addresses that an archive's servers have stored. Like the
// addresses, an abstract socket belongs to one network namespace.
func reserve(t *testing.T, addresses string) {
	t.Helper()
	process.Until(t, "another test to leave "+addresses, func() bool {
		l, err := net.Listen("unix", "@firn-test-"+addresses)
		if errors.Is(err, syscall.EADDRINUSE) {
			return false
		}
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return true
	})
}
