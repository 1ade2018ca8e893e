//go:build e2e || system || long

package vfs

import (
	"os"
	"testing"
)

func TestSharedFolderOfAnotherUser(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Fatal("only root can give files away: run this test as root")
	}
	checkSharedFolder(t, 65534, 65533)
}
