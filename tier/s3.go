package tier

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"firn.io/firn/internal/block"
)

const (
	// s3Tries is how many times a request is sent if the server is busy or unreachable. After that the
	// call fails, and the caller retries later.
	s3Tries = 3
	// s3Page is the largest number of names that a server lists in one response.
	s3Page = 1000
)

// s3Config is the content of a bucket's URL.
type s3Config struct {
	bucket   string
	prefix   string   // "" or a path that ends with a slash
	endpoint *url.URL // nil: Amazon's
	region   string   // "": unknown
	// proxy is whether to use the environment's proxy. If it is nil, proxyOf decides.
	proxy *bool
	// keys is nil for those of the environment.
	keys *givenKeys
}

// location returns the bucket's location for the given region.
func (c s3Config) location(region string) bucketLocation {
	return bucketLocation{cmp.Or(c.endpoint, amazon(region)), region}
}

// s3 is a Bucket on a server that speaks S3. It uses only features that all such servers have:
// buckets named in the path, not in the host name; one PUT per object, signed as a whole. It does
// not depend on conditional requests.
type s3 struct {
	s3Config
	core     *minio.Core
	link     *httpLink
	proxyFor proxyFunc
	// headers are the optional headers of a PUT. One is dropped once the server has refused it, and accepted the
	// object without it.
	headers atomic.Uint32
	hedge   atomic.Int64 // nanoseconds that a read may receive nothing before it is sent again
}

// newS3 returns a bucket. environment returns the environment's proxy for a request.
func newS3(c s3Config, environment proxyFunc) (*s3, error) {
	keys, proxyFor := credentials.New(&keyChain{}), proxyOf(c.proxy, environment)
	if c.keys != nil {
		keys = credentials.New(c.keys)
	}
	at := c.location(firstRegion(c))
	l := newLink(at, keys, proxyFor)
	core, err := minio.NewCore(at.endpoint.Host, &minio.Options{
		Creds: keys, Secure: at.endpoint.Scheme == "https", Region: at.region, BucketLookup: minio.BucketLookupPath,
		MaxRetries: s3Tries, Transport: s3ResponseCheck{l},
	})
	if err != nil {
		return nil, malformed("endpoint=%s is not the address of a server", at.endpoint.Redacted())
	}
	b := &s3{s3Config: c, core: core, link: l, proxyFor: proxyFor}
	b.headers.Store(withChecksum)
	b.hedge.Store(int64(hedgeAfter))
	return b, nil
}

// readable escapes only the characters that would break a URL, so non-ASCII letters stay readable.
var readable = strings.NewReplacer("%", "%25", "?", "%3F", "#", "%23")

func (b *s3) String() string {
	at := b.link.at.Load()
	return "s3://" + b.bucket + "/" + readable.Replace(b.prefix) + "?endpoint=" + at.endpoint.String() +
		"&region=" + at.region
}

// Heard implements Bucket.
func (b *s3) Heard() uint64 { return b.link.heard.Load() }

// call makes one request. If the server names another region, call retries in that region. If the server
// refuses the keys, call reloads them, and retries if they have changed.
func (b *s3) call(ctx context.Context, do func(context.Context) error) error {
	ctx, stop := watched(ctx)
	defer stop()
	reading := &credentials.CredContext{Context: ctx}
	at := b.link.at.Load()
	used, err := b.link.keys.GetWithContext(reading)
	if err == nil {
		err = do(ctx)
	}
	if b.moves(at, err) {
		err = do(ctx)
	}
	if refusesKeys(err) {
		b.link.keys.Expire()
		if now, readErr := b.link.keys.GetWithContext(reading); readErr == nil && now != used {
			err = do(ctx)
		}
	}
	if err == nil {
		return nil
	}
	return b.explain(ctx, err)
}

// moves reports whether the server has refused a request and named another region. If so, it directs
// all later requests to that region. A region given in the URL is never overridden.
func (b *s3) moves(from *bucketLocation, err error) bool {
	region := minio.ToErrorResponse(err).Region
	if b.region != "" || region == from.region || !isRegion(region) {
		return false
	}
	at := b.location(region)
	b.link.at.Store(&at)
	return true
}

const (
	// hedgeAfter is how long a read may receive nothing before it is sent a second time. Its connection
	// may be dead, or the server behind that connection may be slow.
	hedgeAfter = 2 * time.Second
	// hedgeLongest caps that delay. The delay doubles whenever the original request completes before the
	// second one: the link is then slow, and a second request only slows it further.
	hedgeLongest = time.Minute
)

// Get implements Bucket.
func (b *s3) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	return b.getVersion(ctx, name, "", off, n)
}

// getVersion is Get for one version of an object. The version "" is the current one.
func (b *s3) getVersion(ctx context.Context, name, version string, off, n int64) ([]byte, error) {
	type answer struct {
		p     []byte
		err   error
		again bool
	}
	ctx, cancel := context.WithCancel(ctx)
	var heard atomic.Int64
	answers, waiting := make(chan answer, 2), 0
	ask := func(again bool) {
		waiting++
		go func() {
			p, err := b.get(ctx, name, version, off, n, &heard)
			answers <- answer{p, err, again}
		}()
	}
	defer func() {
		cancel()
		for ; waiting > 0; waiting-- {
			<-answers
		}
	}()
	ask(false)
	after, before, hedged := time.Duration(b.hedge.Load()), int64(0), false
	timer := time.NewTimer(after)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			if now := heard.Load(); now != before {
				before = now
				timer.Reset(after)
				continue
			}
			hedged = true
			ask(true)
		case a := <-answers:
			waiting--
			if a.err != nil && Passing(a.err) && waiting > 0 {
				continue // the other request may succeed
			}
			switch {
			case a.err != nil:
			case hedged && !a.again:
				b.hedge.Store(int64(min(2*after, hedgeLongest)))
			case hedged:
				b.hedge.Store(int64(hedgeAfter))
			default:
				b.hedge.Store(int64(max(after-after/8, hedgeAfter)))
			}
			return a.p, a.err
		}
	}
}

// get is one attempt of Get. It adds the number of bytes received to the counter heard as they arrive.
func (b *s3) get(ctx context.Context, name, version string, off, n int64,
	heard *atomic.Int64) (p []byte, err error) {
	err = b.call(ctx, func(ctx context.Context) error {
		p = nil
		opts := minio.GetObjectOptions{VersionID: version}
		if err := opts.SetRange(off, off+n-1); err != nil {
			return err
		}
		body, info, header, err := b.core.GetObject(ctx, b.bucket, b.prefix+name, opts)
		if minio.ToErrorResponse(err).Code == minio.InvalidRange {
			return nil // the object ends before off
		}
		if err != nil {
			return err
		}
		defer body.Close()
		var from int64
		if _, err := fmt.Sscanf(header.Get("Content-Range"), "bytes %d-",
			&from); (err != nil || from != off) && (off > 0 || info.Size > n) {
			return block.Errorf(block.Unavailable,
				"%s: asked for a part of an object, the server sends another or all; something between it and Firn may drop the Range header", b)
		}
		got := bytes.NewBuffer(make([]byte, 0, n+bytes.MinRead))
		_, err = got.ReadFrom(io.TeeReader(io.LimitReader(body, n), countingWriter{heard}))
		p = got.Bytes()
		return err
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

// countingWriter counts the bytes that are written to it.
type countingWriter struct{ bytes *atomic.Int64 }

func (c countingWriter) Write(p []byte) (int, error) {
	c.bytes.Add(int64(len(p)))
	return len(p), nil
}

// Delete implements Bucket.
func (b *s3) Delete(ctx context.Context, name string) error {
	err := b.call(ctx, func(ctx context.Context) error {
		return b.core.RemoveObject(ctx, b.bucket, b.prefix+name, minio.RemoveObjectOptions{})
	})
	if err != nil && block.KindOf(err) == block.NotFound {
		return nil
	}
	return err
}
