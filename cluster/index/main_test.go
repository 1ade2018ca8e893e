package index_test

import (
	"flag"
	"os"
	"testing"

	"firn.io/firn/internal/testtag"
)

// TestMain sets the length of the random histories, unless the command line does.
func TestMain(m *testing.M) {
	steps, checks := "100", "150"
	if testtag.Long {
		steps, checks = "250", "1000"
	}
	for name, value := range map[string]string{"rapid.steps": steps, "rapid.checks": checks,
		"rapid.nofailfile": "true"} {
		if err := flag.Set(name, value); err != nil {
			panic(err)
		}
	}
	os.Exit(m.Run())
}
