package rest

import (
	"compress/gzip"
	"net/http"
	"regexp"
	"sync"
)

var acceptsGzip = regexp.MustCompile(`\bgzip\s*(,|$|;\s*q=(1|0\.0*[1-9]))`)

var compressors = sync.Pool{New: func() any {
	z, _ := gzip.NewWriterLevel(nil, gzip.BestSpeed) // the level is valid
	return z
}}

type compressedWriter struct {
	http.ResponseWriter
	z *gzip.Writer
}

func (w compressedWriter) Write(p []byte) (int, error) { return w.z.Write(p) }

// Unwrap is for http.ResponseController.
func (w compressedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// compress packs the answer to a GET. Other answers may hold secrets, which their packed length could betray.
func compress(w http.ResponseWriter, r *http.Request) (_ http.ResponseWriter, finish func()) {
	if r.Method != http.MethodGet || !acceptsGzip.MatchString(r.Header.Get("Accept-Encoding")) {
		return w, func() {}
	}
	w.Header().Set("Content-Encoding", "gzip")
	z := compressors.Get().(*gzip.Writer)
	z.Reset(w)
	return compressedWriter{w, z}, func() {
		_ = z.Close() // fails only if the caller has left
		compressors.Put(z)
	}
}
