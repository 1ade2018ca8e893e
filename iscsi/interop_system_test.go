//go:build system || long

package iscsi_test

import (
	"strconv"
	"testing"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
)

// TestLibiscsiSuite runs all of libiscsi's tests.
func TestLibiscsiSuite(t *testing.T) {
	t.Parallel()
	for _, blockBytes := range []int{512, 4096} {
		t.Run(strconv.Itoa(blockBytes), func(t *testing.T) {
			t.Parallel()
			addr, _ := serve(t, device(256<<20, blockBytes), iscsi.Access{})
			iscsitest.WantConformance(t, "iscsi://"+addr+"/"+targetName+"/0", blockBytes)
		})
	}
}
