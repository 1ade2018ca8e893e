package tier

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/signer"
	"golang.org/x/sys/unix"
)

const (
	// dialTimeout limits the TCP connect and the TLS handshake. Each takes seconds on a busy, slow link.
	dialTimeout = 10 * time.Second
	// silence is how long a call may go without traffic in either direction before it is canceled.
	silence = 20 * time.Second
	// slowest is the lowest speed assumed for a link, in bytes per second. Data written to a connection may
	// still sit in buffers, so the timeout is extended by the time needed to send them at this speed.
	slowest = 64 << 10
	// idleConns is roughly the number of calls that a node has in flight.
	idleConns = 32
)

// bucketLocation is where a bucket is.
type bucketLocation struct {
	endpoint *url.URL
	region   string
}

// amazon returns Amazon's endpoint for a region.
func amazon(region string) *url.URL {
	host := "s3.dualstack." + region + ".amazonaws.com"
	if strings.HasPrefix(region, "cn-") {
		host += ".cn"
	}
	return &url.URL{Scheme: "https", Host: host}
}

// httpLink is the HTTP transport to a server. The minio library overrides the endpoint with one from
// its own table of Amazon's regions. To undo that, link redirects each request to the currently known
// endpoint, and signs it for that endpoint's region.
type httpLink struct {
	keys  *credentials.Credentials
	at    atomic.Pointer[bucketLocation]
	http  *http.Transport
	heard atomic.Uint64 // grows whenever the server sends something

	mu    sync.Mutex
	ready bool // the certificate authorities have been loaded into http
}

func newLink(at bucketLocation, keys *credentials.Credentials, proxy proxyFunc) *httpLink {
	dialer := &net.Dialer{Timeout: dialTimeout, KeepAlive: silence, Control: unsent}
	l := &httpLink{keys: keys, http: &http.Transport{
		Proxy:               proxy,
		DialContext:         dialer.DialContext,
		TLSHandshakeTimeout: dialTimeout,
		IdleConnTimeout:     time.Minute, MaxIdleConns: idleConns, MaxIdleConnsPerHost: idleConns,
		DisableCompression: true, // otherwise ranges and lengths could refer to compressed bytes
	}}
	l.at.Store(&at)
	return l
}

// limitUnsent bounds the unsent bytes that the kernel buffers for a connection. Without it, the kernel
// accepts whole objects at once, and an upload appears stalled while they are transmitted.
const limitUnsent = 128 << 10

// unsent applies limitUnsent to a socket. TCP_USER_TIMEOUT is unsuitable for detecting dead connections
// here: the kernel would also close a connection that a slow receiver reads in small steps.
func unsent(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		// Ignore errors: fast links work without the limit.
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, limitUnsent)
	})
}

// RoundTrip implements http.RoundTripper.
func (l *httpLink) RoundTrip(r *http.Request) (*http.Response, error) {
	at := l.at.Load()
	if at.endpoint.Scheme == "https" {
		if err := l.trust(); err != nil {
			return nil, err
		}
	}
	keys, err := l.keys.GetWithContext(&credentials.CredContext{Context: r.Context()})
	if err != nil {
		return nil, err
	}
	r = r.Clone(r.Context())
	r.URL.Scheme, r.URL.Host, r.Host = at.endpoint.Scheme, at.endpoint.Host, at.endpoint.Host
	r = signer.SignV4(*r, keys.AccessKeyID, keys.SecretAccessKey, keys.SessionToken, at.region)
	p := r.Context().Value(progressKey{}).(*stallWatch)
	if r.Body != nil {
		r.Body = &requestBody{ReadCloser: r.Body, progress: p}
	}
	answer, err := l.http.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	l.heard.Add(1)
	p.timer.Reset(silence)
	answer.Body = &responseBody{answer.Body, p, l}
	return answer, nil
}

// trust reads the certificate authorities before the first connection. If that fails, the next request
// retries. Meanwhile the node keeps serving hot data, and an operator can repair the file.
func (l *httpLink) trust() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ready {
		return nil
	}
	pool, err := authorities(x509.SystemCertPool)
	if err != nil {
		return err
	}
	l.http.TLSClientConfig = &tls.Config{RootCAs: pool}
	l.ready = true
	return nil
}

// stallWatch cancels a call that has stalled for a while. It does not limit the call's total duration.
type stallWatch struct{ timer *time.Timer }

type progressKey struct{}

// watched returns a context for one call to the server, including its retries. The caller must call
// stop afterwards.
func watched(ctx context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	p := &stallWatch{time.AfterFunc(silence, cancel)}
	return context.WithValue(ctx, progressKey{}, p), func() {
		p.timer.Stop()
		cancel()
	}
}

// requestBody is the body of a request.
type requestBody struct {
	io.ReadCloser
	progress *stallWatch
	bytes    int64
}

func (s *requestBody) Read(b []byte) (int, error) {
	n, err := s.ReadCloser.Read(b)
	s.bytes += int64(n)
	s.progress.timer.Reset(silence + time.Duration(s.bytes)*time.Second/slowest)
	return n, err
}

// responseBody is the body of an answer.
type responseBody struct {
	io.ReadCloser
	progress *stallWatch
	link     *httpLink
}

func (r *responseBody) Read(b []byte) (int, error) {
	n, err := r.ReadCloser.Read(b)
	if n > 0 {
		r.link.heard.Add(1)
		r.progress.timer.Reset(silence)
	}
	return n, err
}
