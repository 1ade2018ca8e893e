package lint

import (
	"go/ast"
	"go/token"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// maxLines is the limit for a source file, so that readers can find their way in it.
const maxLines = 800

func TestFileSize(t *testing.T) {
	for _, f := range repository(t) {
		if !f.generated && f.lines > maxLines {
			t.Errorf("%s has %d lines; split it by theme before %d", f.path, f.lines, maxLines)
		}
	}
}

// maxGoColumns is the width of a line of Go, where a tab counts as tabColumns. A line may be longer
// if a string literal crosses that column, or ends closingColumns before it: split texts cannot be
// searched for.
const maxGoColumns, tabColumns, closingColumns = 120, 4, 3

func TestWidthOfGo(t *testing.T) {
	for _, f := range repository(t) {
		if f.generated {
			continue
		}
		literals := map[int][]*ast.BasicLit{} // by line
		ast.Inspect(f.ast, func(n ast.Node) bool {
			if l, ok := n.(*ast.BasicLit); ok && l.Kind == token.STRING {
				for i := f.fset.Position(l.Pos()).Line; i <= f.fset.Position(l.End()).Line; i++ {
					literals[i] = append(literals[i], l)
				}
			}
			return true
		})
		for i, line := range strings.Split(string(f.source), "\n") {
			limit := columnByte(line)
			if limit < 0 || strings.HasPrefix(line, "//go:") {
				continue
			}
			if !slices.ContainsFunc(literals[i+1], func(l *ast.BasicLit) bool {
				from, to := f.fset.Position(l.Pos()), f.fset.Position(l.End())
				return (from.Line <= i || from.Column <= limit+1) &&
					(to.Line > i+1 || to.Column+closingColumns > limit+1)
			}) {
				t.Logf("warning: %s:%d is wider than %d columns; wrap it", f.path, i+1, maxGoColumns)
			}
		}
	}
}

// columnByte returns the index of the first byte of the line beyond maxGoColumns, or -1.
func columnByte(line string) int {
	columns := 0
	for i, r := range line {
		if r == '\t' {
			columns += tabColumns
		} else {
			columns++
		}
		if columns > maxGoColumns {
			return i
		}
	}
	return -1
}

// ban is a call or a text pattern with a better alternative.
type ban struct {
	pkg, name string
	instead   string
	allowed   func(f *file) bool
}

var bans = []ban{
	{"time", "Sleep", "wait for the event: a channel, a Loop's After, a deadline; or test under synctest",
		func(f *file) bool { return f.virtualTime }},
	{"time", "Tick", "use a Loop's After, or time.NewTicker in a shell", never},
	{"time", "Now", "ask a clock.Clock (internal/clock), so that the simulator can answer", func(f *file) bool {
		return f.dir == "internal/clock" || measures(f)
	}},
	{"time", "Since", "ask a clock.Clock (internal/clock)", measures},
	{"time", "Until", "ask a clock.Clock (internal/clock)", measures},
	{"math/rand", "*", "use math/rand/v2 with a source that is passed in", never},
	{"io/ioutil", "*", "use io and os", never},
	{"log", "*", "use log/slog", never},
	{"reflect", "*", "write the codec or the comparison out", func(f *file) bool { return f.test }},
}

func never(*file) bool { return false }

// onRealTime lists the folders that have no cores: they work with real processes, sockets and people.
var onRealTime = []string{"bench", "client", "cmd/...", "control/...", "gateway/access", "gateway/activity",
	"gateway/exports", "gateway/peers", "gateway/targets", "host/...", "internal/address", "internal/certs",
	"internal/authz", "internal/bootstrap", "internal/daemon", "internal/enroll",
	"iscsi", "nbd", "nbd/client", "server/...", "test/...", "web/..."}

// measures reports whether the file may use the calendar clock.
func measures(f *file) bool {
	return f.test || strings.HasPrefix(path.Base(f.path), "shell") ||
		slices.ContainsFunc(onRealTime, func(pattern string) bool { return matches(pattern, f.dir) })
}

func TestBannedCalls(t *testing.T) {
	for _, f := range repository(t) {
		if f.generated {
			continue
		}
		for _, b := range bans {
			name := f.importName(b.pkg)
			if name == "" || b.allowed(f) {
				continue
			}
			if b.name == "*" {
				t.Errorf("%s: import of %s: %s", f.path, b.pkg, b.instead)
				continue
			}
			ast.Inspect(f.ast, func(n ast.Node) bool {
				if s, ok := n.(*ast.SelectorExpr); ok && s.Sel.Name == b.name {
					if x, ok := s.X.(*ast.Ident); ok && x.Name == name {
						t.Errorf("%s: %s.%s: %s", f.at(s.Pos()), b.pkg, b.name, b.instead)
					}
				}
				return true
			})
		}
	}
}

// marks finds skipped tests, and comments about unfinished work.
var marks = regexp.MustCompile(`/{2}.*\b(TODO|FIXME|XXX|HACK|not (yet )?implemented|for now|placeholder)\b|t\.Skip`)

func TestNothingUnfinished(t *testing.T) {
	for _, f := range repository(t) {
		if f.generated {
			continue
		}
		for i, line := range strings.Split(string(f.source), "\n") {
			if m := marks.FindString(line); m != "" {
				t.Errorf("%s:%d: %q: finish it, or record why it stands in docs/internals/decisions", f.path, i+1, m)
			}
		}
	}
}

func TestPackageDocs(t *testing.T) {
	docs := map[string]bool{}
	for _, f := range repository(t) {
		if f.test {
			continue
		}
		documented := f.ast.Doc != nil && (f.ast.Name.Name == "main" ||
			strings.HasPrefix(f.ast.Doc.Text(), "Package "+f.ast.Name.Name))
		docs[f.dir] = docs[f.dir] || documented
	}
	for dir, ok := range docs {
		if !ok {
			t.Errorf("%s: no file has a package comment that says what the package is", dir)
		}
	}
}

// TestExportedDocs requires a comment on every exported name that other packages can see. In a
// group of constants or types, one comment above the group is enough.
func TestExportedDocs(t *testing.T) {
	for _, f := range repository(t) {
		if f.test || f.generated || f.ast.Name.Name == "main" {
			continue
		}
		for _, d := range f.ast.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				if d.Name.IsExported() && d.Doc == nil && receiverExported(d) && !selfEvident(d) {
					t.Errorf("%s: %s has no comment", f.at(d.Pos()), d.Name.Name)
				}
			case *ast.GenDecl:
				undocumentedSpecs(d, func(name *ast.Ident) {
					t.Errorf("%s: %s has no comment", f.at(name.Pos()), name.Name)
				})
			}
		}
	}
}

func receiverExported(d *ast.FuncDecl) bool {
	if d.Recv == nil || len(d.Recv.List) == 0 {
		return true
	}
	t := d.Recv.List[0].Type
	for {
		switch x := t.(type) {
		case *ast.StarExpr:
			t = x.X
			continue
		case *ast.IndexExpr:
			t = x.X
			continue
		case *ast.Ident:
			return x.IsExported()
		}
		return true
	}
}

// selfEvident reports whether the standard library defines a method's contract.
func selfEvident(d *ast.FuncDecl) bool {
	if d.Recv == nil {
		return false
	}
	switch d.Name.Name {
	case "String", "Error", "Unwrap", "Is", "Len", "Less", "Swap", "Close":
		return true
	}
	return false
}

func undocumentedSpecs(d *ast.GenDecl, report func(*ast.Ident)) {
	if d.Tok == token.IMPORT || d.Doc != nil {
		return
	}
	headed := false
	for _, s := range d.Specs {
		switch s := s.(type) {
		case *ast.TypeSpec:
			if s.Name.IsExported() && s.Doc == nil && s.Comment == nil {
				report(s.Name)
			}
		case *ast.ValueSpec:
			// A typed constant is documented by its type.
			headed = headed || s.Doc != nil || s.Comment != nil || d.Tok == token.CONST && s.Type != nil
			for _, name := range s.Names {
				if name.IsExported() && !headed {
					report(name)
				}
			}
		}
	}
}

// TestNoProxyWithinTheCluster: requests to nodes, gateways and etcd must not go through the proxy
// set in the environment. gRPC would use it by default, even for private addresses.
func TestNoProxyWithinTheCluster(t *testing.T) {
	clients := regexp.MustCompile(`\b(grpc\.NewClient|clientv3\.New)\(`)
	for _, f := range repository(t) {
		if f.dir == "web/rest/routes" { // nothing calls the functions there that connect
			continue
		}
		if !f.test && clients.Match(f.source) && !strings.Contains(string(f.source), "grpc.WithNoProxy()") {
			t.Errorf("%s: give the client grpc.WithNoProxy()", f.path)
		}
	}
}
