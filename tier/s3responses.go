package tier

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// Something in front of an S3 server, such as a load balancer without a backend or a portal, may answer with a
// page of its own. Such a page says nothing about objects (O1). The client library would take it for a missing
// object, an empty listing, a deletion or an object's content.

// s3ResponseCheck is an HTTP transport that turns a response into an error if no S3 server has written it.
type s3ResponseCheck struct{ http.RoundTripper }

// notS3 is the error of s3Answers.
type notS3 struct {
	status int
	lacks  string // what an S3 server would have sent
	said   []byte
}

func (e *notS3) Error() string {
	line, _, _ := strings.Cut(strings.TrimSpace(string(e.said)), "\n")
	return fmt.Sprintf("%d without %s of an S3 server (%.100q)", e.status, e.lacks, line)
}

const (
	// maxErrorBytes bounds how much of an error's body is read.
	maxErrorBytes = 64 << 10
	// maxListingBytes bounds one page of a listing. It has room for s3Page names of 1024 escaped bytes.
	maxListingBytes = 16 << 20
	// sniffBytes is how much of a body tells whether it is a page.
	sniffBytes = 512
)

// RoundTrip implements http.RoundTripper.
func (t s3ResponseCheck) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.RoundTripper.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	lacks, most, fits := expected(r, resp)
	if fits == nil {
		return resp, nil
	}
	p, err := io.ReadAll(io.LimitReader(resp.Body, most))
	if err == nil && !fits(p) {
		err = &notS3{resp.StatusCode, lacks, p[:min(len(p), sniffBytes)]}
	}
	if err != nil {
		resp.Body.Close()
		return nil, err
	}
	resp.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(p), resp.Body), resp.Body}
	return resp, nil
}

// expected names what the body of a response must be, and returns a test for up to `most` bytes of it. The test is
// nil if any body will do.
func expected(r *http.Request, resp *http.Response) (what string, most int64, fits func([]byte) bool) {
	query := r.URL.Query()
	switch {
	case resp.StatusCode == http.StatusNotFound:
		return "the error", maxErrorBytes, isS3Error
	case resp.StatusCode/100 != 2:
	case query.Has("list-type"):
		return "the listing", maxListingBytes, func(p []byte) bool {
			return isListing(p, "ListBucketResult", query.Get("continuation-token"))
		}
	case query.Has("versions"):
		return "the listing", maxListingBytes, func(p []byte) bool {
			from := query.Get("key-marker") + query.Get("version-id-marker")
			return isListing(p, "ListVersionsResult", from) || isListing(p, "ListBucketVersionsResult", from)
		}
	case r.Method == http.MethodDelete: // a PUT is confirmed by its checksum, or by reading it back
		return "the confirmation", sniffBytes, func(p []byte) bool { return len(bytes.TrimSpace(p)) == 0 }
	case r.Method != http.MethodGet, resp.Header.Get("X-Amz-Request-Id") != "":
	case strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html"):
		return "the object", sniffBytes, func([]byte) bool { return false }
	case resp.StatusCode != http.StatusPartialContent: // Firn always asks for a range, but a few servers ignore it
		return "the object", sniffBytes, func(p []byte) bool {
			kind := http.DetectContentType(p)
			return !strings.HasPrefix(kind, "text/html") && !strings.HasPrefix(kind, "text/xml") && !isS3Error(p)
		}
	}
	return "", 0, nil
}

func isS3Error(p []byte) bool {
	var said struct {
		XMLName xml.Name `xml:"Error"`
		Code    string
	}
	return xml.Unmarshal(p, &said) == nil && said.Code != ""
}

// isListing reports whether p is a whole page of a listing with the given root element, and either the last page or
// one that leads to another. from is the position that the request has named.
func isListing(p []byte, root, from string) bool {
	var page struct {
		XMLName               xml.Name
		IsTruncated           bool
		NextContinuationToken string
		NextKeyMarker         string
		NextVersionIDMarker   string `xml:"NextVersionIdMarker"`
	}
	if xml.Unmarshal(p, &page) != nil || page.XMLName.Local != root {
		return false
	}
	next := page.NextContinuationToken + page.NextKeyMarker + page.NextVersionIDMarker
	return !page.IsTruncated || next != "" && next != from
}
