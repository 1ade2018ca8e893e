package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

// fuzz runs every fuzz target with generated inputs. The limit is a number of inputs, not a time: with a time limit,
// the fuzzer sometimes fails with "context deadline exceeded" because an input is still being processed.
//
// It builds one program for each package. `go test -fuzz` would build one for each target.
func (r *runner) fuzz() {
	all := slices.DeleteFunc(slices.Clone(r.chosen), func(t test) bool { return !strings.HasPrefix(t.name, "Fuzz") })
	program, built := filepath.Join(r.dir, "fuzz.test"), ""
	r.plan(len(all))
	for _, t := range all {
		if r.step(t.dir+" "+t.name, func() error {
			if tags := "-tags=" + levels[t.level].tag; built != tags+t.dir {
				build := command("go", "test", "-c", noVet, tags, "-fuzz", ".", "-o", program, "./"+t.dir)
				if err := build(); err != nil {
					return err
				}
				built = tags + t.dir
			}
			return command("env", "-C", t.dir, program, "-test.run", "^$", "-test.fuzz", "^"+t.name+"$",
				"-test.fuzztime", fmt.Sprint(*fuzzRuns, "x"), "-test.fuzzcachedir", filepath.Join(r.dir, t.dir))()
		}) {
			r.pass(t.name)
		}
	}
}
