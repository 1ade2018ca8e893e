package tier

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// An S3 server reports a missing object with an XML error. Any other 404 response comes from something
// in front of the server, such as a load balancer that currently has no backend, and says nothing about
// objects. The client library does not distinguish the two.

// xmlErrors is an HTTP transport that returns an error if a 404 response does not contain an S3 error.
type xmlErrors struct{ http.RoundTripper }

// noS3Error is the error of xmlErrors.
type noS3Error struct{ said string }

func (e *noS3Error) Error() string { return fmt.Sprintf("404 without an S3 error (%s)", e.said) }

// maxErrorBytes bounds how much of an error's body is read.
const maxErrorBytes = 64 << 10

// RoundTrip implements http.RoundTripper.
func (t xmlErrors) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.RoundTripper.RoundTrip(r)
	if err != nil || resp.StatusCode != http.StatusNotFound || r.Method == http.MethodHead {
		return resp, err // a response to HEAD has no body
	}
	defer resp.Body.Close()
	p, err := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes))
	if err != nil {
		return nil, err
	}
	var said struct {
		XMLName xml.Name `xml:"Error"`
		Code    string
	}
	if xml.Unmarshal(p, &said) != nil || said.Code == "" {
		line, _, _ := strings.Cut(strings.TrimSpace(string(p)), "\n")
		return nil, &noS3Error{fmt.Sprintf("%.100q", line)}
	}
	resp.Body = io.NopCloser(bytes.NewReader(p))
	return resp, nil
}
