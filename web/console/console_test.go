package console

import (
	"compress/gzip"
	"io"
	"net/http"
	"net/http/httptest"
	"path"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"
)

func fetch(method, name string, headers ...string) *httptest.ResponseRecorder {
	r, w := httptest.NewRequest(method, Path+name, nil), httptest.NewRecorder()
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	Handler().ServeHTTP(w, r)
	return w
}

func TestServing(t *testing.T) {
	plain, packed := fetch("GET", "", "Accept-Encoding", "gzip;q=0"), fetch("GET", "", "Accept-Encoding", "br, gzip")
	unpacker, err := gzip.NewReader(packed.Body)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(unpacker); len(got) == 0 || string(got) != plain.Body.String() {
		t.Errorf("unpacked: %q, %v; plain: %q", got, err, plain.Body)
	}
	if got := plain.Header().Get("Content-Security-Policy"); got != policy {
		t.Errorf("the policy is %q", got)
	}
	tag := plain.Header().Get("ETag")
	for _, c := range []struct {
		method, name string
		want         int
	}{
		{"GET", "", http.StatusNotModified}, {"GET", "main.js", http.StatusOK}, {"GET", "lib/", http.StatusNotFound},
		{"GET", "../console.go", http.StatusNotFound}, {"POST", "", http.StatusMethodNotAllowed},
	} {
		if got := fetch(c.method, c.name, "If-None-Match", tag).Code; got != c.want {
			t.Errorf("%s %q: %d, want %d", c.method, c.name, got, c.want)
		}
	}
}

// TestFiles checks what a compiler would: nothing builds these files.
func TestFiles(t *testing.T) {
	all, err := assets()
	if err != nil {
		t.Fatal(err)
	}
	imports := regexp.MustCompile(`import \{([^}]*)\} from "(.*)"`)
	weight := 0
	for name, a := range all {
		weight += len(a.packed)
		text := string(a.plain)
		if a.contentType == "" {
			t.Errorf("%s has no content type", name)
		}
		for line := range strings.SplitSeq(text, "\n") {
			if utf8.RuneCountInString(line) > 120 {
				t.Logf("warning: %s: longer than 120 columns: %s", name, line)
			}
		}
		for _, m := range imports.FindAllStringSubmatch(text, -1) {
			from := all[path.Join(path.Dir(name), m[2])].plain
			for item := range strings.SplitSeq(strings.Trim(m[1], ", \n"), ",") {
				word := strings.Fields(item)[0]
				if !regexp.MustCompile(`export (async )?\w+ ` + word + `\b`).Match(from) {
					t.Errorf("%s imports %s, which %s does not export", name, word, m[2])
				}
			}
		}
	}
	if weight > 150<<10 {
		t.Errorf("the files weigh %d bytes, more than half of the 300 KiB that a page may take", weight)
	}
}
