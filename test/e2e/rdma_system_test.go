//go:build system || long

package e2e

import (
	"testing"

	"firn.io/firn/test/process"
)

func TestRDMABesideAnOlderBuild(t *testing.T) {
	t.Parallel()
	rdmaBeside(t, process.Released(t, "53edff99"))
}
