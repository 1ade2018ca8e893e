package released

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"
)

func TestWhatBreaksAnAPI(t *testing.T) {
	const source = `package p
		const C = 1
		var V error
		type S struct{ A int; hidden int }
		type I interface{ Do() }
		func (S) M(n int) {}
		func F(more ...string) {}`
	of := func(text string) surface {
		files, s := token.NewFileSet(), surface{}
		f, err := parser.ParseFile(files, "p.go", text, 0)
		if err != nil {
			t.Fatal(err)
		}
		p, err := new(types.Config).Check("p", files, []*ast.File{f}, nil)
		if err != nil {
			t.Fatal(err)
		}
		s.addPackage(p)
		return s
	}
	record := of(source).String()
	for _, c := range []struct {
		from, to string
		breaks   bool
	}{
		{"hidden int", "B bool", false},
		{"(n int)", "(count int)", false},
		{"func F", "func (S) N() {}; func G() {}; func F", false},
		{"C = 1", "C = 2", true},
		{"V error", "V any", true},
		{"A int", "A int64", true},
		{"A int;", "", true},
		{"Do()", "Do(); More()", true},
		{"(S)", "(*S)", true},
		{"(n int)", "(n, k int)", true},
		{"...string", "[]string", true},
		{"func F", "func f", true},
	} {
		if got := of(strings.Replace(source, c.from, c.to, 1)).breaks(record); (len(got) > 0) != c.breaks {
			t.Errorf("from %q to %q: %q", c.from, c.to, got)
		}
	}
}
