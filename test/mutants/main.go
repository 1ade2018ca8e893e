// Command mutants proves that the tests can fail. Each patch beside this file breaks one promise of
// the storage in a copy of the source. The patch names a test and a message, and that test must then fail
// with that message. The run fails if a patch does not apply, if a copy does not build, or if a test
// passes or fails for another reason.
//
//	go run ./test/mutants           all of them
//	go run ./test/mutants NAME...   some
//
// The first lines of a patch describe it:
//
//	Breaks:  what no longer holds
//	Package: the package of the test
//	Test:    its name
//	Checker: what its output must say, a regular expression
package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// least is the minimum number of mutants, so that a lost patch fails the run.
const least = 73

const testLimit = "10m"

// mutant is one patch.
type mutant struct {
	name, patch                string
	breaks, pkg, test, checker string
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}

func run(only []string) error {
	root, err := output("", "git", "rev-parse", "--show-toplevel")
	if err != nil {
		return err
	}
	root = strings.TrimSpace(root)
	mutants, err := load(filepath.Join(root, "test", "mutants"))
	if err != nil {
		return err
	}
	if len(mutants) < least {
		return fmt.Errorf("there are %d mutants, there must be %d", len(mutants), least)
	}
	for _, name := range only {
		if !slices.ContainsFunc(mutants, func(m mutant) bool { return m.name == name }) {
			return fmt.Errorf("test/mutants has no %s.patch", name)
		}
	}
	// All mutants share one copy of the committed source, so that Go compiles only what a patch affects.
	dir, err := os.MkdirTemp("", "firn-mutant-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if _, err := output(root, "git", "worktree", "add", "--detach", dir, "HEAD"); err != nil {
		return err
	}
	defer output(root, "git", "worktree", "remove", "--force", dir)
	failed, ran := 0, 0
	for _, m := range mutants {
		if len(only) > 0 && !slices.Contains(only, m.name) {
			continue
		}
		ran++
		begin := time.Now()
		if err := m.kill(dir); err != nil {
			failed++
			fmt.Printf("FAIL %s (%s): %v\n", m.name, m.breaks, err)
			continue
		}
		fmt.Printf("ok   %-28s found by %s in %.0f s\n", m.name, m.test, time.Since(begin).Seconds())
	}
	if ran == 0 || failed > 0 {
		return fmt.Errorf("%d of %d mutants were not found as they should", failed, ran)
	}
	return nil
}

// load reads the patches in a folder.
func load(dir string) ([]mutant, error) {
	names, err := filepath.Glob(filepath.Join(dir, "*.patch"))
	if err != nil {
		return nil, err
	}
	var out []mutant
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		m := mutant{name: strings.TrimSuffix(filepath.Base(name), ".patch"), patch: name}
		head, _, _ := strings.Cut(string(text), "\n---")
		for line := range strings.Lines(head) {
			key, value, _ := strings.Cut(line, ":")
			field := map[string]*string{"Breaks": &m.breaks, "Package": &m.pkg, "Test": &m.test,
				"Checker": &m.checker}[key]
			if field != nil {
				*field = strings.TrimSpace(value)
			}
		}
		if m.breaks == "" || m.pkg == "" || m.test == "" || m.checker == "" {
			return nil, fmt.Errorf("%s does not say what it breaks, and which checker finds it", name)
		}
		out = append(out, m)
	}
	return out, nil
}

// kill resets the copy of the source in dir, applies the patch, and checks that the patch's test fails.
func (m mutant) kill(dir string) error {
	checker, err := regexp.Compile(m.checker)
	if err != nil {
		return err
	}
	if out, err := output(dir, "git", "reset", "--hard"); err != nil {
		return fmt.Errorf("the last patch stays: %w\n%s", err, out)
	}
	if out, err := output(dir, "git", "apply", "--index", "--whitespace=nowarn", m.patch); err != nil {
		return fmt.Errorf("the patch does not apply: %w\n%s", err, out)
	}
	out, err := output(dir, "go", "test", "-count=1", "-vet=off", "-trimpath", "-tags=system", "-timeout", testLimit,
		"-run", "^"+m.test+"$", m.pkg)
	switch {
	case err == nil:
		return fmt.Errorf("%s passes\n%s", m.test, out)
	case !strings.Contains(out, "--- FAIL: "+m.test):
		return fmt.Errorf("%s does not build, or did not run to its verdict\n%s", m.test, tail(out))
	case !checker.MatchString(out):
		return fmt.Errorf("%s fails, and not on the checker %q\n%s", m.test, m.checker, tail(out))
	}
	return nil
}

// output runs a program and returns what it printed.
func output(dir, name string, args ...string) (string, error) {
	cmd := exec.Command(name, args...)
	cmd.Dir = dir
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	err := cmd.Run()
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		err = fmt.Errorf("%s %s: %w", name, strings.Join(args, " "), err)
	}
	return out.String(), err
}

func tail(out string) string {
	lines := strings.Split(strings.TrimSpace(out), "\n")
	return strings.Join(lines[max(0, len(lines)-20):], "\n")
}
