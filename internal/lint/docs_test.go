package lint

import (
	"go/ast"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"
)

// maxColumns is the width of prose in Markdown. Tables, code and lines without a place to break may
// be longer.
const maxColumns = 100

// page is one Markdown file. In prose, the lines of code blocks are empty.
type page struct {
	path  string // relative to the repository, with slashes
	lines []string
	prose []string
}

func pages(t *testing.T) map[string]*page {
	t.Helper()
	dir, err := root()
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]*page{}
	err = filepath.WalkDir(dir, func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && name != dir && (strings.HasPrefix(d.Name(), ".") || d.Name() == "firn-data") {
			return filepath.SkipDir
		}
		if path.Ext(name) != ".md" {
			return nil
		}
		text, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(dir, name)
		p := &page{path: filepath.ToSlash(rel), lines: strings.Split(string(text), "\n")}
		code := false
		for _, line := range p.lines {
			fence := strings.HasPrefix(strings.TrimSpace(line), "```")
			if code || fence {
				line = ""
			}
			code = code != fence
			p.prose = append(p.prose, line)
		}
		all[p.path] = p
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if all["README.md"] == nil || len(all) < 10 {
		t.Fatalf("only %d pages below %s", len(all), dir)
	}
	return all
}

// anchors returns the names that may follow the # in links to the page.
func (p *page) anchors() map[string]bool {
	out := map[string]bool{}
	for _, line := range p.prose {
		if title := strings.TrimLeft(line, "#"); title != line && strings.HasPrefix(title, " ") {
			out[strings.Map(func(r rune) rune {
				switch {
				case r == ' ':
					return '-'
				case r == '-' || r == '_' || unicode.IsLetter(r) || unicode.IsDigit(r):
					return unicode.ToLower(r)
				}
				return -1
			}, strings.TrimSpace(title))] = true
		}
	}
	return out
}

var link = regexp.MustCompile(`\]\(([^)\s]+)\)`)

func TestLinksInDocs(t *testing.T) {
	all := pages(t)
	dir, _ := root()
	for _, p := range all {
		// A link's text may go over two lines; its target does not.
		for i, line := range p.prose {
			for _, m := range link.FindAllStringSubmatch(line, -1) {
				file, anchor, _ := strings.Cut(m[1], "#")
				if strings.Contains(file, "://") {
					continue
				}
				to := p.path
				if file != "" {
					to = path.Join(path.Dir(p.path), file)
				}
				if _, err := os.Stat(filepath.Join(dir, to)); err != nil {
					t.Errorf("%s:%d: %s is not there", p.path, i+1, to)
				} else if anchor != "" && (all[to] == nil || !all[to].anchors()[anchor]) {
					t.Errorf("%s:%d: %s has no heading #%s", p.path, i+1, to, anchor)
				}
			}
		}
	}
}

// TestPagesInComments: comments and messages must name only existing pages of the docs.
func TestPagesInComments(t *testing.T) {
	all := pages(t)
	name := regexp.MustCompile(`\bdocs/[a-z0-9/_-]+\.md\b`)
	for _, f := range repository(t) {
		for _, m := range name.FindAllString(string(f.source), -1) {
			if all[m] == nil {
				t.Errorf("%s: %s is not there", f.path, m)
			}
		}
	}
}

func TestWidthOfDocs(t *testing.T) {
	for _, p := range pages(t) {
		for i, line := range p.prose {
			if n := utf8.RuneCountInString(line); n > maxColumns && !strings.HasPrefix(line, "|") &&
				strings.Contains(strings.TrimSpace(line), " ") {
				t.Logf("warning: %s:%d has %d columns; wrap it at %d", p.path, i+1, n, maxColumns)
			}
		}
	}
}

// maxGuideWords bounds what a user must read: README.md and the pages of the guide, with their code
// and tables. The how-tos, in a folder below the guide, are optional.
const maxGuideWords = 8000

func TestLengthOfGuide(t *testing.T) {
	words, counted := 0, 0
	for _, p := range pages(t) {
		if p.path == "README.md" || path.Dir(p.path) == "docs/guide" {
			words += len(strings.Fields(strings.Join(p.lines, "\n")))
			counted++
		}
	}
	if counted < 5 {
		t.Errorf("the guide has only %d pages", counted)
	}
	if words > maxGuideWords {
		t.Errorf("README.md and docs/guide have %d words, %d too many; move details to docs/reference", words,
			words-maxGuideWords)
	}
}

// TestPagesAreListed: the index of the guide and that of the reference link to each of their pages.
func TestPagesAreListed(t *testing.T) {
	all := pages(t)
	for _, dir := range []string{"docs/guide/", "docs/reference/"} {
		index := strings.Join(all[dir+"README.md"].prose, "\n")
		for _, p := range all {
			name, below := strings.CutPrefix(p.path, dir)
			if below && name != "README.md" && !strings.Contains(index, "]("+name+")") {
				t.Errorf("%sREADME.md does not list %s", dir, name)
			}
		}
	}
}

// TestReleasesHaveNumbers: pages for users name releases by number. Only the page on upgrades names commits.
func TestReleasesHaveNumbers(t *testing.T) {
	const upgrades = "docs/reference/upgrades.md"
	all := pages(t)
	row := regexp.MustCompile(`(?m)^\| (\d+\.\d+\.\d+) \| ([0-9a-f]{7})[0-9a-f]* \|`)
	releases := row.FindAllStringSubmatch(strings.Join(all[upgrades].prose, "\n"), -1)
	if len(releases) == 0 {
		t.Fatalf("%s has no table of releases", upgrades)
	}
	for _, p := range all {
		if p.path == upgrades || strings.HasPrefix(p.path, "docs/internals/format/") {
			continue
		}
		for i, line := range p.lines {
			for _, r := range releases {
				if strings.Contains(line, r[2]) {
					t.Errorf("%s:%d: write %s for %s", p.path, i+1, r[1], r[2])
				}
			}
		}
	}
}

// TestMetricsInDocs: every metric named in a page must be in the source, where "firn_" is omitted.
func TestMetricsInDocs(t *testing.T) {
	quoted := map[string]bool{}
	word := regexp.MustCompile(`"([a-z0-9_]+)"`)
	for _, f := range repository(t) {
		for _, m := range word.FindAllStringSubmatch(string(f.source), -1) {
			quoted[strings.TrimPrefix(m[1], "firn_")] = true
		}
	}
	metric := regexp.MustCompile(`\bfirn_([a-z0-9_]+[a-z0-9])\b`)
	for _, p := range pages(t) {
		for i, line := range p.prose {
			for _, m := range metric.FindAllStringSubmatch(line, -1) {
				if !quoted[m[1]] {
					t.Errorf("%s:%d: there is no metric %s", p.path, i+1, m[0])
				}
			}
		}
	}
}

// TestNamesInArchitecture: if the first cell of a row in docs/internals/architecture.md is a package, the
// second must name functions of that package, as `receiver.function`.
func TestNamesInArchitecture(t *testing.T) {
	functions := map[string]bool{}
	for _, f := range repository(t) {
		for _, d := range f.ast.Decls {
			if d, ok := d.(*ast.FuncDecl); ok && d.Recv != nil {
				kind := d.Recv.List[0].Type
				if star, ok := kind.(*ast.StarExpr); ok {
					kind = star.X
				}
				if name, ok := kind.(*ast.Ident); ok {
					functions[f.dir+" "+name.Name+"."+d.Name.Name] = true
				}
			}
		}
	}
	row := regexp.MustCompile("^\\| `([a-z/]+)` \\| ([^|]*`[A-Za-z]+\\.[A-Za-z]+`[^|]*) \\|")
	name := regexp.MustCompile("`([A-Za-z]+\\.[A-Za-z]+)`")
	rows := 0
	for i, line := range pages(t)["docs/internals/architecture.md"].prose {
		if m := row.FindStringSubmatch(line); m != nil {
			rows++
			for _, n := range name.FindAllStringSubmatch(m[2], -1) {
				if !functions[m[1]+" "+n[1]] {
					t.Errorf("docs/internals/architecture.md:%d: %s has no %s", i+1, m[1], n[1])
				}
			}
		}
	}
	if rows < 10 {
		t.Errorf("docs/internals/architecture.md names the functions of %d hops only", rows)
	}
}
