package lint

import (
	"go/ast"
	"strings"
	"testing"
)

// TestPublicSurface checks that the exported declarations of api and client name no internal type, which other
// modules could not use. Package nbd has a stricter test of its own.
func TestPublicSurface(t *testing.T) {
	elsewhere := 0
	for _, f := range repository(t) {
		if f.test || f.generated {
			continue
		}
		for _, n := range internalInSurface(f) {
			if f.dir == "api" || f.dir == "client" {
				t.Errorf("%s: an exported declaration names an internal package", f.at(n.Pos()))
			} else {
				elsewhere++
			}
		}
	}
	if elsewhere == 0 {
		t.Error("the test is blind")
	}
}

// internalInSurface returns the uses of internal packages in the types of exported declarations.
func internalInSurface(f *file) (uses []ast.Node) {
	internal := map[string]bool{}
	for _, path := range f.imports() {
		internal[f.importName(path)] = strings.HasPrefix(path, Module+"/internal/")
	}
	var visit func(ast.Node) bool
	visit = func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			if n.Name.IsExported() {
				ast.Inspect(n.Type, visit)
			}
			return false
		case *ast.TypeSpec:
			return n.Name.IsExported()
		case *ast.ValueSpec:
			if n.Names[0].IsExported() && n.Type != nil {
				ast.Inspect(n.Type, visit)
			}
			return n.Names[0].IsExported() && n.Type == nil
		case *ast.StructType:
			for _, field := range n.Fields.List {
				if len(field.Names) == 0 || field.Names[0].IsExported() {
					ast.Inspect(field.Type, visit)
				}
			}
			return false
		case *ast.SelectorExpr:
			if x, ok := n.X.(*ast.Ident); ok && internal[x.Name] {
				uses = append(uses, n)
			}
		}
		return true
	}
	ast.Inspect(f.ast, visit)
	return uses
}
