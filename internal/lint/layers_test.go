package lint

import (
	"go/ast"
	"regexp"
	"strings"
	"testing"
)

// TestCommandLineStaysInCmd: what lies outside cmd must be usable by other programs. Unlike the lattice, this
// holds for tests, too.
func TestCommandLineStaysInCmd(t *testing.T) {
	for _, f := range repository(t) {
		for _, imported := range f.imports() {
			if top(f.dir) != "cmd" &&
				(matches(Module+"/cmd/...", imported) || matches("github.com/spf13/...", imported)) {
				t.Errorf("%s imports %s: take a plain Config, and leave flags and output to cmd", f.path, imported)
			}
		}
	}
}

// bypasses has, for each package, the names that reach a cluster without package client.
var bypasses = map[string]*regexp.Regexp{
	"google.golang.org/grpc": regexp.MustCompile(`^(NewClient|Dial|DialContext)$`),
	Module + "/api":          regexp.MustCompile(`^New\w+Client$`),
	Module + "/cluster/meta": regexp.MustCompile(`^(Store|Etcd|OpenEtcd|WrapEtcd)$`),
}

// TestClustersAreReachedByClient: whatever commands, hosts and the page can do, any program can do with package
// client, and with its errors and failover.
func TestClustersAreReachedByClient(t *testing.T) {
	for _, f := range repository(t) {
		if folder := top(f.dir); f.test || f.generated || folder != "cmd" && folder != "host" && folder != "web" {
			continue
		}
		for imported, names := range bypasses {
			pkg := f.importName(imported)
			ast.Inspect(f.ast, func(n ast.Node) bool {
				if s, ok := n.(*ast.SelectorExpr); ok && names.MatchString(s.Sel.Name) {
					if x, ok := s.X.(*ast.Ident); ok && x.Name == pkg {
						t.Errorf("%s: %s.%s: use package client", f.at(s.Pos()), pkg, s.Sel.Name)
					}
				}
				return true
			})
		}
	}
}

// TestPackagesInArchitecture: the tables of packages name only folders that exist, and every package of the
// control plane.
func TestPackagesInArchitecture(t *testing.T) {
	const page = "docs/internals/architecture.md"
	listed, exists := map[string]bool{}, map[string]bool{}
	quoted := regexp.MustCompile("`([a-z/-]+)`")
	_, tables, _ := strings.Cut(strings.Join(pages(t)[page].prose, "\n"), "\n## Packages\n")
	for line := range strings.Lines(tables) {
		if cells := strings.Split(line, "|"); len(cells) > 2 {
			for _, m := range quoted.FindAllStringSubmatch(cells[1], -1) {
				listed[m[1]] = true
			}
		}
	}
	for _, f := range repository(t) {
		switch top(f.dir) {
		case "cmd", "server", "control", "host", "web", "gateway", "client", "api":
			if !f.test && !listed[f.dir] && !strings.HasSuffix(f.dir, "test") {
				t.Errorf("%s does not list the package %s", page, f.dir)
				listed[f.dir] = true // one error is enough
			}
		}
		exists[f.dir] = true
	}
	for dir := range listed {
		if !exists[dir] {
			t.Errorf("%s lists %s, which has no Go files", page, dir)
		}
	}
}
