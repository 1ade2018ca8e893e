package lint

import (
	"go/ast"
	"go/token"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// logCall is one call that logs, such as x.Log.Warn("message", "key", value).
type logCall struct {
	at             string // "path:line"
	level, message string
	keys           []string
}

// levels maps the methods of a *slog.Logger that log, or add keys, to the number of arguments
// before the keys.
var levels = map[string]int{"Debug": 1, "Info": 1, "Warn": 1, "Error": 1, "With": 0}

// isLog reports whether x is a *slog.Logger. TestLoggersAreHandedDown enforces these names.
func isLog(x ast.Expr) bool {
	switch x := x.(type) {
	case *ast.Ident:
		return x.Name == "log" || x.Name == "Log"
	case *ast.SelectorExpr:
		return isLog(x.Sel)
	case *ast.CallExpr:
		if s, ok := x.Fun.(*ast.SelectorExpr); ok {
			return s.Sel.Name == "logger" || s.Sel.Name == "Logger" || s.Sel.Name == "With" && isLog(s.X)
		}
	}
	return false
}

// literal returns the value of a string literal, or of several that are joined by +.
func literal(x ast.Expr) (string, bool) {
	switch x := x.(type) {
	case *ast.BasicLit:
		text, err := strconv.Unquote(x.Value)
		return text, err == nil && x.Kind == token.STRING
	case *ast.BinaryExpr:
		left, ok := literal(x.X)
		right, also := literal(x.Y)
		return left + right, ok && also && x.Op == token.ADD
	}
	return "", false
}

// logCalls returns all calls that log. Their messages and keys must be constant, so that people can
// search for them.
func logCalls(t *testing.T) (all []logCall) {
	t.Helper()
	for _, f := range repository(t) {
		if f.test || f.generated {
			continue
		}
		ast.Inspect(f.ast, func(n ast.Node) bool {
			call, ok := n.(*ast.CallExpr)
			if !ok {
				return true
			}
			method, ok := call.Fun.(*ast.SelectorExpr)
			if !ok || !isLog(method.X) {
				return true
			}
			first, ok := levels[method.Sel.Name]
			if !ok {
				return true
			}
			c := logCall{at: f.at(call.Pos()), level: method.Sel.Name}
			for i, arg := range call.Args {
				if i >= first && (i-first)%2 == 1 {
					continue // a value
				}
				text, ok := literal(arg)
				switch {
				case !ok:
					t.Errorf("%s: the message and the keys must be constant; put what varies into values", c.at)
				case i < first:
					c.message = text
				default:
					c.keys = append(c.keys, text)
				}
			}
			all = append(all, c)
			return true
		})
	}
	if len(all) < 100 {
		t.Fatalf("only %d calls log", len(all))
	}
	return all
}

// TestLoggersAreHandedDown: only the start of the program may use the global logger of log/slog.
// Everything else gets a *slog.Logger, under a name that isLog knows.
func TestLoggersAreHandedDown(t *testing.T) {
	global := map[string]bool{"Default": true, "SetDefault": true, "With": true, "Log": true, "LogAttrs": true}
	for level := range levels {
		global[level], global[level+"Context"] = true, true
	}
	for _, f := range repository(t) {
		name := f.importName("log/slog")
		if name == "" || f.path == "cmd/firn/term/daemon.go" {
			continue
		}
		isSlog := func(x ast.Expr) (string, bool) {
			s, ok := x.(*ast.SelectorExpr)
			if !ok {
				return "", false
			}
			pkg, ok := s.X.(*ast.Ident)
			return s.Sel.Name, ok && pkg.Name == name
		}
		ast.Inspect(f.ast, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.SelectorExpr:
				if used, ok := isSlog(n); ok && global[used] {
					t.Errorf("%s: slog.%s: use the *slog.Logger that was handed down", f.at(n.Pos()), used)
				}
			case *ast.Field:
				star, ok := n.Type.(*ast.StarExpr)
				if !ok {
					return true
				}
				if kind, ok := isSlog(star.X); ok && kind == "Logger" {
					for _, id := range n.Names {
						if !isLog(id) {
							t.Errorf("%s: call the logger log or Log, not %s", f.at(id.Pos()), id.Name)
						}
					}
				}
			}
			return true
		})
	}
}

// firstColumn returns the texts in `code` in the first column of the tables in docs/reference/messages.md,
// with their lines. It looks only at one section, or at all those about log messages if heading is empty.
func firstColumn(t *testing.T, heading string) map[string]int {
	t.Helper()
	row := regexp.MustCompile("^\\| `([^`]+)` \\|")
	found, inside := map[string]int{}, false
	for i, line := range pages(t)["docs/reference/messages.md"].prose {
		if strings.HasPrefix(line, "#") {
			inside = line == heading || heading == "" && line != keysHeading && line != problemsHeading
		}
		if m := row.FindStringSubmatch(line); m != nil && inside {
			found[m[1]] = i + 1
		}
	}
	if len(found) < 10 {
		t.Errorf("docs/reference/messages.md has %d rows only", len(found))
	}
	return found
}

const keysHeading, problemsHeading = "## Keys", "## Problems of `firn health`"

// TestKeysOfLogs: docs/reference/messages.md lists all keys of log messages, and no others.
func TestKeysOfLogs(t *testing.T) {
	known, used := firstColumn(t, keysHeading), map[string]bool{}
	for _, c := range logCalls(t) {
		for _, key := range c.keys {
			used[key] = true
			if known[key] == 0 {
				t.Errorf("%s: the key %q is not in docs/reference/messages.md: use one that is, or explain it there",
					c.at, key)
			}
		}
	}
	for key, line := range known {
		if !used[key] {
			t.Errorf("docs/reference/messages.md:%d: no message has the key %s", line, key)
		}
	}
}

// TestMessagesInDocs: the texts in the first columns of docs/reference/messages.md must be in log messages,
// so that anyone who changes a message finds its advice. An error means that a person must act, so
// docs/reference/messages.md must list every one.
func TestMessagesInDocs(t *testing.T) {
	all, listed := logCalls(t), firstColumn(t, "")
	for text, line := range listed {
		found := false
		for _, c := range all {
			found = found || strings.Contains(c.message, text)
		}
		if !found {
			t.Errorf("docs/reference/messages.md:%d: no log message contains %q any more", line, text)
		}
	}
	for _, c := range all {
		found := c.level != "Error"
		for text := range listed {
			found = found || strings.Contains(c.message, text)
		}
		if !found {
			t.Errorf("%s: docs/reference/messages.md does not say what to do about the error %q", c.at, c.message)
		}
	}
}
