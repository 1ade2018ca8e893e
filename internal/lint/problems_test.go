package lint

import (
	"go/ast"
	"slices"
	"testing"
)

// TestProblemsHaveCodes: every api.Problem that is made anywhere has a code. Each code is one constant of
// api/problems.go, is in use, and has its row in docs/reference/messages.md.
func TestProblemsHaveCodes(t *testing.T) {
	codes, used := map[string]string{}, map[string]bool{} // code -> name of its constant; names
	for _, f := range repository(t) {
		if f.test || f.generated {
			continue
		}
		ast.Inspect(f.ast, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.ValueSpec:
				if f.path == "api/problems.go" {
					code, _ := literal(n.Values[0])
					if code == "" || codes[code] != "" {
						t.Errorf("%s: the code %q is empty, or taken", f.at(n.Pos()), code)
					}
					codes[code] = n.Names[0].Name
				}
			case *ast.SelectorExpr:
				used[nameInAPI(n)] = true
			case *ast.CompositeLit:
				for _, p := range problemsIn(n) {
					if !slices.ContainsFunc(p.Elts, setsCode) {
						t.Errorf("%s: the problem needs a Code from api/problems.go", f.at(p.Pos()))
					}
				}
			}
			return true
		})
	}
	listed := firstColumn(t, problemsHeading)
	for code, name := range codes {
		if listed[code] == 0 {
			t.Errorf("docs/reference/messages.md lacks the code %s", code)
		}
		if !used[name] {
			t.Errorf("no problem has the code api.%s", name)
		}
	}
	for code, line := range listed {
		if codes[code] == "" {
			t.Errorf("docs/reference/messages.md:%d: api/problems.go lacks the code %s", line, code)
		}
	}
}

// nameInAPI returns Name if x is api.Name or *api.Name, and otherwise "".
func nameInAPI(x ast.Expr) string {
	switch x := x.(type) {
	case *ast.StarExpr:
		return nameInAPI(x.X)
	case *ast.SelectorExpr:
		if pkg, ok := x.X.(*ast.Ident); ok && pkg.Name == "api" {
			return x.Sel.Name
		}
	}
	return ""
}

// problemsIn returns c if it is an api.Problem, or its untyped elements if it is a slice of them.
func problemsIn(c *ast.CompositeLit) (out []*ast.CompositeLit) {
	if nameInAPI(c.Type) == "Problem" {
		return append(out, c)
	}
	if slice, ok := c.Type.(*ast.ArrayType); ok && nameInAPI(slice.Elt) == "Problem" {
		for _, e := range c.Elts {
			if p, ok := e.(*ast.CompositeLit); ok {
				out = append(out, p)
			}
		}
	}
	return out
}

// setsCode reports whether an element of a literal sets the field Code, and not to a string literal.
func setsCode(element ast.Expr) bool {
	kv, ok := element.(*ast.KeyValueExpr)
	if !ok {
		return false
	}
	key, ok := kv.Key.(*ast.Ident)
	_, spelled := literal(kv.Value)
	return ok && key.Name == "Code" && !spelled
}
