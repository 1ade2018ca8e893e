package node_test

import (
	"flag"
	"fmt"
	"runtime"
	"testing"
)

// TestMain raises the default of -parallel on small machines, since these tests mostly wait for timers.
func TestMain(m *testing.M) {
	flag.Set("test.parallel", fmt.Sprint(max(4, runtime.GOMAXPROCS(0))))
	m.Run()
}
