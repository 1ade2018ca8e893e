package tier

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

func open(t testing.TB, address string) Bucket {
	t.Helper()
	b, err := OpenBucket(address)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// responding starts a server that always sends the same response.
func responding(t *testing.T, status int, header http.Header, body string) string {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Last-Modified", "Mon, 02 Jan 2006 15:04:05 GMT")
		for key, values := range header {
			w.Header()[key] = values
		}
		w.WriteHeader(status)
		fmt.Fprint(w, body)
	}))
	t.Cleanup(s.Close)
	return "s3://cold/p?endpoint=" + url.QueryEscape(s.URL)
}

// TestAnswersOfServers checks that each kind of error is recognized, and that the message says what
// to do.
func TestAnswersOfServers(t *testing.T) {
	withKeys(t)
	code := func(code string) string {
		return `<?xml version="1.0"?><Error><Code>` + code + `</Code><Message>It is so.</Message></Error>`
	}
	for _, c := range []struct {
		status int
		body   string
		kind   block.Kind
		text   string
	}{
		{404, code("NoSuchKey"), block.NotFound, "no such object"},
		{404, "404 page not found\n", block.Unavailable, `without the error of an S3 server ("404 page not found")`},
		{404, "", block.Unavailable, "without the error of an S3 server"},
		{404, `<?xml version="1.0"?><html xmlns="x"><body/></html>`, block.Unavailable, "as from a balancer"},
		{404, code("NoSuchBucket"), block.Unavailable, "there is no bucket cold"},
		{403, code("InvalidAccessKeyId"), block.Denied, "AWS_ACCESS_KEY_ID"},
		{403, code("SignatureDoesNotMatch"), block.Denied, "AWS_SECRET_ACCESS_KEY"},
		{400, code("ExpiredToken"), block.Denied, "have expired"},
		{403, code("AccessDenied"), block.Denied, "allow them to"},
		{403, code("RequestTimeTooSkewed"), block.Unavailable, "clock"},
		{400, code("AuthorizationHeaderMalformed"), block.Denied, "in another region"},
		{301, code("PermanentRedirect"), block.Denied, "in another region"},
		{503, code("SlowDown"), block.Unavailable, "too busy"},
		{500, "<html>oops", block.Unavailable, "too busy or broken (500"},
		{405, "<html>a web page", block.Unavailable, "where it speaks S3"},
		{401, code("Unauthorized"), block.Denied, "refuses the keys (401, It is so.): correct AWS_ACCESS_KEY_ID"},
	} {
		b := open(t, responding(t, c.status, nil, c.body))
		_, err := b.Get(t.Context(), "x", 0, 1)
		wantKind(t, err, c.kind, c.text)
		if c.kind != block.NotFound && c.status < 500 { // those are retried, with pauses
			wantKind(t, b.Put(t.Context(), "x", []byte("x")), c.kind, c.text)
		}
	}
}

// TestLyingServers checks that wrong data are not accepted as the answer to a request.
func TestLyingServers(t *testing.T) {
	withKeys(t)
	whole := open(t, responding(t, 200, nil, "0123456789"))
	_, err := whole.Get(t.Context(), "x", 2, 3)
	wantKind(t, err, block.Unavailable, "Range header")
	_, err = whole.Get(t.Context(), "x", 0, 3)
	wantKind(t, err, block.Unavailable, "Range header")
	if p, err := whole.Get(t.Context(), "x", 0, 10); err != nil || string(p) != "0123456789" {
		t.Errorf("%q, %v", p, err)
	}
	wantKind(t, whole.Put(t.Context(), "x", []byte("another--1")), block.Unavailable, "does not keep what it is sent")

	short := open(t, responding(t, 206, http.Header{"Content-Range": {"bytes 0-9/10"}, "Content-Length": {"10"}},
		"0123"))
	_, err = short.Get(t.Context(), "x", 0, 10)
	wantKind(t, err, block.Unavailable, "unexpected EOF")
	other := open(t, responding(t, 206, http.Header{"Content-Range": {"bytes 4-5/10"}}, "45"))
	_, err = other.Get(t.Context(), "x", 2, 2)
	wantKind(t, err, block.Unavailable, "Range header")
}

// demanding is a server that says with which header or region it wants requests.
type demanding struct {
	noChecksum bool   // refuses headers with checksums
	region     string // refuses others
	hosts      []string
	refused    int
	objects    map[string][]byte
}

func (s *demanding) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.hosts = append(s.hosts, r.Host)
	refuse := func(status int, code string) {
		s.refused++
		w.WriteHeader(status)
		fmt.Fprintf(w, "<Error><Code>%s</Code><Region>%s</Region></Error>", code, s.region)
	}
	body, _ := io.ReadAll(r.Body)
	switch {
	case !strings.Contains(r.Header.Get("Authorization"), "/"+s.region+"/s3/aws4_request"):
		refuse(http.StatusBadRequest, "AuthorizationHeaderMalformed")
	case s.noChecksum && r.Header.Get("X-Amz-Checksum-Crc32c") != "":
		refuse(http.StatusNotImplemented, "NotImplemented")
	case r.Method == http.MethodPut:
		sum := md5.Sum(body)
		if r.Header.Get("Content-Md5") != base64.StdEncoding.EncodeToString(sum[:]) {
			refuse(http.StatusBadRequest, "BadDigest")
			return
		}
		s.objects[r.URL.Path] = body
	default:
		http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(s.objects[r.URL.Path]))
	}
}

// demand returns a bucket whose every request goes to a server of the test, whatever the URL names.
func demand(t *testing.T, s *demanding, address string) *s3 {
	s.objects = map[string][]byte{}
	server := httptest.NewServer(s)
	t.Cleanup(server.Close)
	b := open(t, address).(*s3)
	b.link.http.Proxy = nil
	b.link.http.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "tcp", server.Listener.Addr().String())
	}
	return b
}

func TestServersWithDemands(t *testing.T) {
	withKeys(t)
	uses := func(b *s3) {
		t.Helper()
		for _, name := range []string{"1", "2"} {
			if err := b.Put(t.Context(), name, []byte("cold"+name)); err != nil {
				t.Fatal(err)
			}
			if p, err := b.Get(t.Context(), name, 1, 4); err != nil || string(p) != "old"+name {
				t.Fatalf("%q, %v", p, err)
			}
		}
	}

	// A header that is refused once is not sent again, and neither is a region.
	s := &demanding{noChecksum: true, region: "garage"}
	b := demand(t, s, "s3://my_bucket/p?endpoint=http://store.invalid")
	uses(b)
	if s.refused != 2 {
		t.Errorf("%d requests were refused, want one for the region and one for the header", s.refused)
	}
	if want := "s3://my_bucket/p/?endpoint=http://store.invalid&region=garage"; b.String() != want {
		t.Errorf("%s, want %s", b, want)
	}

	// An endpoint of Amazon's is used as it is written. Its name tells the region, also a new one.
	for host, region := range map[string]string{
		"s3.eu-west-3.amazonaws.com": "eu-west-3", "s3.xx-new-9.amazonaws.com": "xx-new-9",
		"s3.us-west-2.amazonaws.com:8080": "us-west-2",
	} {
		s := &demanding{region: region}
		uses(demand(t, s, "s3://cold?endpoint=http://"+host))
		if s.refused > 0 || slices.ContainsFunc(s.hosts, func(h string) bool { return h != host }) {
			t.Errorf("%s: %d requests refused, hosts %v", host, s.refused, s.hosts)
		}
	}

	// A region that the user wrote is not replaced.
	b = demand(t, &demanding{region: "there"}, "s3://cold?region=here&endpoint=http://store.invalid")
	wantKind(t, b.Put(t.Context(), "x", nil), block.Denied, "write region=there")
}

func TestURLs(t *testing.T) {
	noKeys(t)
	t.Setenv("AWS_DEFAULT_REGION", "eu-west-3")
	for address, want := range map[string]string{
		"file:///srv/cold/":         "file:///srv/cold",
		"s3://cold":                 "s3://cold/?endpoint=https://s3.dualstack.eu-west-3.amazonaws.com&region=eu-west-3",
		"s3://cold?region=cn-new-1": "s3://cold/?endpoint=https://s3.dualstack.cn-new-1.amazonaws.com.cn&region=cn-new-1",
		"s3://cold/a/b/?region=x-1": "s3://cold/a/b/?endpoint=https://s3.dualstack.x-1.amazonaws.com&region=x-1",
		"s3://cold?endpoint=https://s3.x-1.amazonaws.com:443": "s3://cold/?endpoint=https://s3.x-1.amazonaws.com&region=x-1",
		"s3://cold?endpoint=http://h:1":                       "s3://cold/?endpoint=http://h:1&region=eu-west-3",
		"s3://cold?endpoint=http%3A%2F%2Fh%3A1%2F&proxy=on":   "s3://cold/?endpoint=http://h:1&region=eu-west-3",
	} {
		if got := open(t, address).String(); got != want {
			t.Errorf("%s is %s, want %s", address, got, want)
		}
	}
	t.Setenv("AWS_ENDPOINT_URL", "http://all:1\r\n")
	if got := open(t, "s3://cold").String(); !strings.Contains(got, "endpoint=http://all:1&") {
		t.Errorf("AWS_ENDPOINT_URL is not used: %s", got)
	}
	t.Setenv("AWS_ENDPOINT_URL_S3", "s3:1")
	_, err := OpenBucket("s3://cold")
	wantKind(t, err, block.Invalid, "AWS_ENDPOINT_URL_S3: ")
	if got := open(t, "s3://cold?endpoint=http://h:1").String(); !strings.Contains(got, "endpoint=http://h:1&") {
		t.Errorf("an endpoint in the URL does not win: %s", got)
	}
	t.Setenv("AWS_ENDPOINT_URL_S3", "")
	for address, want := range map[string]string{
		"":                                      "does not say what kind",
		"/srv/cold":                             "does not say what kind",
		"ftp://cold":                            `"ftp" is no kind`,
		"file://srv/cold":                       "srv is the name of a machine",
		"file:///":                              "names no folder",
		"file:srv":                              "names no folder",
		"file:///srv?x=1":                       "%3F",
		"s3:///prefix":                          `"" is no name of a bucket`,
		"s3://Cold_/":                           "is no name of a bucket",
		"s3://cold//x":                          "",
		"s3://cold/a/../b":                      "empty part",
		"s3://cold?a=1":                         "it has no a=",
		"s3://cold?region=a&region=b":           "region= twice",
		"s3://cold?region=a%20b":                "a word such as",
		"s3://cold?proxy=perhaps":               "on or off",
		"s3://cold?endpoint=localhost:9000":     "http:// or https://",
		"s3://cold?endpoint=http://h/path":      "http:// or https://",
		"s3://cold?endpoint=http://id:hidden@h": "endpoint= is not http",
		"s3://id:hidden@cold":                   "which others could read",
		"s3://id:hidden@cold:x%zz":              "cannot be read",
		"s3://cold?endpoint=http://id:hidden@h%zz":         "cannot be read",
		"s3://cold?endpoint=http%3A%2F%2Fid:hidden@h%25zz": "endpoint= is not http",
	} {
		_, err := OpenBucket(address)
		if want == "" {
			if err != nil {
				t.Errorf("%s: %v", address, err)
			}
			continue
		}
		wantKind(t, err, block.Invalid, want)
		if strings.Contains(err.Error(), "hidden") {
			t.Errorf("%s: the secret is shown: %v", address, err)
		}
	}
}

func TestProxies(t *testing.T) {
	there := &url.URL{Scheme: "http", Host: "proxy:3128"}
	environment := func(*http.Request) (*url.URL, error) { return there, nil }
	on, off := true, false
	for _, c := range []struct {
		requested *bool
		host      string
		want      bool
	}{
		{nil, "127.0.0.1:9000", false}, {nil, "[::1]:9000", false}, {nil, "10.1.2.3", false}, {nil, "[fd00::1]", false},
		{nil, "100.100.1.1", false},
		{nil, "192.0.2.1", true}, {nil, "[2001:db8::1]:443", true},
		{&on, "127.0.0.1", true}, {&off, "192.0.2.1", false},
	} {
		got, err := proxyOf(c.requested, environment)(httptest.NewRequest("GET", "http://"+c.host+"/", nil))
		if err != nil || (got != nil) != c.want {
			t.Errorf("%s, asked %v: proxy %v, %v", c.host, c.requested, got, err)
		}
	}

	// A proxy that refuses is named in the error.
	withKeys(t)
	refuses := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter,
		r *http.Request) {
		w.WriteHeader(http.StatusForbidden)
	}))
	defer refuses.Close()
	at, err := url.Parse(refuses.URL)
	if err != nil {
		t.Fatal(err)
	}
	at.User = url.UserPassword("me", "hidden")
	b, err := newS3(s3Config{bucket: "cold", endpoint: &url.URL{Scheme: "http", Host: at.Host},
		region: "r", proxy: &on},
		func(*http.Request) (*url.URL, error) { return at, nil })
	if err != nil {
		t.Fatal(err)
	}
	_, err = b.Get(t.Context(), "x", 0, 1)
	wantKind(t, err, block.Denied, "through the proxy "+at.Host)
	if strings.Contains(err.Error(), "hidden") {
		t.Errorf("the secret is shown: %v", err)
	}
}

// TestReadsAreHedged checks that a read whose connection is dead is repeated on another one.
func TestReadsAreHedged(t *testing.T) {
	withKeys(t)
	var calls atomic.Int32
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if calls.Add(1) == 1 {
			<-r.Context().Done()
			return
		}
		w.Header().Set("Last-Modified", "Mon, 02 Jan 2006 15:04:05 GMT")
		fmt.Fprint(w, "0123456789")
	}))
	t.Cleanup(s.Close)
	b := open(t, "s3://cold/p?endpoint="+url.QueryEscape(s.URL))
	if p, err := b.Get(t.Context(), "x", 0, 10); err != nil || string(p) != "0123456789" || calls.Load() != 2 {
		t.Errorf("%q, %v after %d calls", p, err, calls.Load())
	}
}
