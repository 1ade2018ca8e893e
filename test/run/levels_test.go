package main

import (
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

func TestEveryTestIsInATarget(t *testing.T) {
	all, err := findTests(os.DirFS("../.."))
	if err != nil || len(all) < 1000 {
		t.Fatalf("%d tests: %v", len(all), err)
	}
	for _, x := range all {
		runs := x.level == untagged || x.level == suites || x.dir == "test/embed"
		for _, target := range targets {
			runs = runs || target.level == x.level && slices.Contains(strings.Fields(target.parts), x.part)
		}
		if !runs {
			t.Errorf("%s does not run %s of %s", levels[x.level].command, x.name, x.dir)
		}
	}
}

func TestTagsDecide(t *testing.T) {
	file := func(constraint string) fstest.MapFS {
		return fstest.MapFS{"a/a_test.go": {Data: []byte("//go:build " + constraint +
			"\r\n\npackage a\nfunc TestMain(m *testing.M) {}\nfunc TestA(t *testing.T) {}\n")}}
	}
	all, err := findTests(file("system || long"))
	if err != nil || !slices.Equal(all, []test{{"a", "TestA", system, "e2e"}}) {
		t.Errorf("%v, %v", all, err)
	}
	if text := added(all, e2e); !strings.Contains(text, " 1  make test-system\n") || strings.Contains(text, ".ci/run") {
		t.Error(text)
	}
	if all, err := findTests(file("sytem || long")); err == nil {
		t.Errorf("a misspelled tag gives %v", all)
	}
}

func TestLostTestsAreFound(t *testing.T) {
	commit := func(message, changes string) string {
		text := "\x00" + message + "\x01\n"
		for _, c := range strings.Fields(changes) {
			text += c[:1] + "func Test" + c[1:] + "(t *testing.T) {\n"
		}
		return text
	}
	lost := lostTests(commit("Add TestBrief.", "+Brief -Back -Late") +
		commit("TestNamed is now TestLostAndFound.", "-Lost -Named +Moved -Moved -Brief") +
		commit("TestLate was a copy.", "+Back"))
	if !slices.Equal(lost, []string{"TestBrief", "TestLost"}) {
		t.Error(lost)
	}
}
