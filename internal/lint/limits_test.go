package lint

import (
	"go/ast"
	"go/constant"
	"go/token"
	"path"
	"regexp"
	"strings"
	"testing"
)

// units of docs/reference/limits.md. Times are in nanoseconds, like time.Duration.
var units = map[string]int64{"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40, "s": 1e9,
	"min": 60e9}

// TestLimitsInDocs compares the values in docs/reference/limits.md with the constants named there.
func TestLimitsInDocs(t *testing.T) {
	c := constants{}
	for _, f := range repository(t) {
		if !f.test {
			c.add(f)
		}
	}
	row := regexp.MustCompile("^\\|[^|]*\\| ([0-9]+) ?([A-Za-z]*) \\|[^|]*\\| `([a-z/]+)\\.([A-Za-z]+)` \\|$")
	rows := 0
	for i, line := range pages(t)["docs/reference/limits.md"].prose {
		m := row.FindStringSubmatch(line)
		if m == nil {
			if strings.HasSuffix(line, "` |") && !strings.Contains(line, "| `--") {
				t.Errorf("docs/reference/limits.md:%d: this row does not read as: what, number and unit, beyond it, constant",
					i+1)
			}
			continue
		}
		rows++
		unit, known := units[m[2]]
		want := constant.BinaryOp(constant.MakeFromLiteral(m[1], token.INT, 0), token.MUL, constant.MakeInt64(unit))
		if got := c.value(m[3], m[4]); !known || got == nil || !constant.Compare(got, token.EQL, want) {
			t.Errorf("docs/reference/limits.md:%d says %s %s; %s.%s is %v", i+1, m[1], m[2], m[3], m[4], got)
		}
	}
	if rows < 20 {
		t.Errorf("only %d rows of docs/reference/limits.md name a constant", rows)
	}
}

// TestWatermarks compares the watermarks that texts mention with those that a node uses.
func TestWatermarks(t *testing.T) {
	c := constants{}
	for _, f := range repository(t) {
		c.add(f)
	}
	for shown, used := range map[string]string{"TierPercent": "tierPercent", "CollectPercent": "collectPercent",
		"SlowPercent": "slowPercent", "KeepPercent": "keepPercent", "RefusePercent": "refusePercent"} {
		if s, u := c.value("api", shown), c.value("cluster/node", used); s == nil || u == nil ||
			!constant.Compare(s, token.EQL, u) {
			t.Errorf("clusterpb.%s is %v, and the node's is %v", shown, s, u)
		}
	}
}

// constants holds the expressions of the repository's constants, by folder and name.
type constants map[[2]string]constantOf

type constantOf struct {
	file *file
	expr ast.Expr
}

func (c constants) add(f *file) {
	for _, d := range f.ast.Decls {
		if d, ok := d.(*ast.GenDecl); ok && d.Tok == token.CONST {
			for _, s := range d.Specs {
				if s := s.(*ast.ValueSpec); len(s.Values) == len(s.Names) {
					for i, name := range s.Names {
						c[[2]string{f.dir, name.Name}] = constantOf{f, s.Values[i]}
					}
				}
			}
		}
	}
}

// value computes an integer constant. It returns nil if there is none, or if it has another type.
func (c constants) value(dir, name string) constant.Value {
	if k, ok := c[[2]string{dir, name}]; ok {
		return c.eval(k.file, k.expr)
	}
	return nil
}

var times = map[string]int64{"Millisecond": 1e6, "Second": 1e9, "Minute": 60e9, "Hour": 3600e9}

func (c constants) eval(f *file, e ast.Expr) constant.Value {
	switch e := e.(type) {
	case *ast.BasicLit:
		return constant.ToInt(constant.MakeFromLiteral(e.Value, e.Kind, 0))
	case *ast.ParenExpr:
		return c.eval(f, e.X)
	case *ast.Ident:
		return c.value(f.dir, e.Name)
	case *ast.SelectorExpr:
		x, ok := e.X.(*ast.Ident)
		if !ok {
			return nil
		}
		if n, ok := times[e.Sel.Name]; ok && x.Name == "time" {
			return constant.MakeInt64(n)
		}
		for _, imported := range f.imports() {
			if dir, ours := strings.CutPrefix(imported, Module+"/"); ours && path.Base(dir) == x.Name {
				return c.value(dir, e.Sel.Name)
			}
		}
	case *ast.BinaryExpr:
		x, y := c.eval(f, e.X), c.eval(f, e.Y)
		if x == nil || y == nil {
			return nil
		}
		if e.Op == token.SHL {
			n, _ := constant.Uint64Val(y)
			return constant.Shift(x, e.Op, uint(n))
		}
		op := e.Op
		if op == token.QUO {
			op = token.QUO_ASSIGN // of integers
		}
		return constant.BinaryOp(x, op, y)
	}
	return nil
}
