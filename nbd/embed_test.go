package nbd_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// TestSurface checks that exported declarations use only types of the standard library and of these
// packages. Other modules could not create values of internal types.
func TestSurface(t *testing.T) {
	// nbd/device uses internal types on purpose, so it proves that the test can find them.
	for _, dir := range []string{".", "wire", "server", "backend", "client", "device"} {
		found := 0
		fset := token.NewFileSet()
		names, err := filepath.Glob(dir + "/*.go")
		if err != nil || len(names) == 0 {
			t.Fatalf("%s: no source, %v", dir, err)
		}
		for _, name := range names {
			if strings.HasSuffix(name, "_test.go") {
				continue
			}
			f, err := parser.ParseFile(fset, name, nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			for _, pos := range internalNames(f) {
				if found++; dir == "device" {
					continue
				}
				t.Errorf("%s: an exported declaration names a type of an internal package or of another module",
					fset.Position(pos))
			}
		}
		if dir == "device" && found == 0 {
			t.Errorf("the test is blind")
		}
	}
}

// internalNames returns where the exported declarations of a file use types that other modules
// cannot.
func internalNames(f *ast.File) (at []token.Pos) {
	foreign := map[string]bool{}
	for _, i := range f.Imports {
		path, _ := strconv.Unquote(i.Path.Value)
		ours := strings.HasPrefix(path, "firn.io/firn/nbd")
		if strings.Contains(path, "/internal/") || !ours && strings.Contains(strings.Split(path, "/")[0], ".") {
			foreign[path[strings.LastIndex(path, "/")+1:]] = true
		}
	}
	look := func(n ast.Node) {
		ast.Inspect(n, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok {
				if x, ok := s.X.(*ast.Ident); ok && foreign[x.Name] {
					at = append(at, s.Pos())
				}
			}
			return true
		})
	}
	for _, d := range f.Decls {
		switch d := d.(type) {
		case *ast.FuncDecl:
			if d.Name.IsExported() && exportedReceiver(d) {
				look(d.Type)
			}
		case *ast.GenDecl:
			for _, s := range d.Specs {
				if s, ok := s.(*ast.TypeSpec); ok && s.Name.IsExported() {
					look(exportedFields(s.Type))
				}
			}
		}
	}
	return at
}

// exportedFields removes the unexported fields of a struct.
func exportedFields(e ast.Expr) ast.Expr {
	s, ok := e.(*ast.StructType)
	if !ok {
		return e
	}
	kept := &ast.FieldList{}
	for _, f := range s.Fields.List {
		if len(f.Names) == 0 || f.Names[0].IsExported() {
			kept.List = append(kept.List, f)
		}
	}
	return &ast.StructType{Fields: kept}
}

func exportedReceiver(d *ast.FuncDecl) bool {
	if d.Recv == nil {
		return true
	}
	e := d.Recv.List[0].Type
	if star, ok := e.(*ast.StarExpr); ok {
		e = star.X
	}
	name, ok := e.(*ast.Ident)
	return ok && name.IsExported()
}
