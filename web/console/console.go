// Package console serves the files of the web console. They hold no data of the cluster: the browser gets those
// from the REST API.
package console

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"net/http"
	"path"
	"regexp"
	"strings"
	"sync"
	"time"
)

// Path is where Handler must be mounted.
const Path = "/console/"

// policy allows only the console's own files. Without a policy for Trusted Types, no string can become markup.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; " +
	"require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed static
var static embed.FS

// contentTypes does not depend on the machine's tables, because browsers refuse modules of another type.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8",
	".js":   "text/javascript; charset=utf-8",
	".css":  "text/css; charset=utf-8",
	".svg":  "image/svg+xml",
}

type asset struct {
	contentType, hash string
	plain, packed     []byte
}

var assets = sync.OnceValues(func() (map[string]asset, error) {
	contents := map[string][]byte{}
	err := fs.WalkDir(static, "static", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := static.ReadFile(name)
		if name = strings.TrimPrefix(name, "static/"); path.Dir(name) == "css" {
			name = "console.css" // all of them, in the order of their names
		}
		contents[name] = append(contents[name], content...)
		return err
	})
	all := map[string]asset{}
	packer := gzip.NewWriter(nil)
	for name, content := range contents {
		var packed bytes.Buffer
		packer.Reset(&packed)
		packer.Write(content)
		packer.Close()
		all[Path+name] = asset{contentTypes[path.Ext(name)], fmt.Sprintf("%.12x", sha256.Sum256(content)), content,
			packed.Bytes()}
	}
	all[Path] = all[Path+"index.html"]
	return all, err
})

var acceptsGzip = regexp.MustCompile(`(^|,) *gzip *(,|$|; *q=[0.]*[1-9])`)

// Handler serves the console below Path.
func Handler() http.Handler { return http.HandlerFunc(serve) }

func serve(w http.ResponseWriter, r *http.Request) {
	all, err := assets()
	a, found := all[r.URL.Path]
	header := w.Header()
	switch {
	case err != nil:
		http.Error(w, "the console cannot be read: "+err.Error(), http.StatusInternalServerError)
	case !found:
		http.NotFound(w, r)
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		header.Set("Allow", "GET, HEAD")
		http.Error(w, "the console's files can only be read; the API is below /v1/", http.StatusMethodNotAllowed)
	default:
		content, tag := a.plain, a.hash
		if acceptsGzip.MatchString(r.Header.Get("Accept-Encoding")) {
			content, tag = a.packed, tag+"-gzip"
			header.Set("Content-Encoding", "gzip")
		}
		header.Set("Content-Security-Policy", policy)
		header.Set("Content-Type", a.contentType)
		header.Set("Cache-Control", "no-cache") // ask each time, since an upgrade changes the files
		header.Set("ETag", `"`+tag+`"`)
		header.Add("Vary", "Accept-Encoding")
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
	}
}
