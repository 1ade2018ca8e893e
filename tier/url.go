package tier

import (
	"context"
	"net/http"
	"net/url"
	"path"
	"strings"

	"golang.org/x/net/http/httpproxy"

	"github.com/minio/minio-go/v7/pkg/s3utils"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/internal/vfs"
)

const urlHelp = "write it as file:///DIR, or as s3://BUCKET/PREFIX?endpoint=https://HOST:PORT&region=REGION"

// defaultRegion is the region that most servers other than Amazon's expect by default.
const defaultRegion = "us-east-1"

func malformed(format string, args ...any) error {
	return block.Errorf(block.Invalid, "the URL of an object store: "+format+"; "+urlHelp, args...)
}

// Open returns the part of an object store that belongs to a cluster. It does not connect; Check
// does. The error is of kind Invalid if the URL is malformed. It does not quote anything that may be a secret.
func Open(address string, cluster block.ClusterID) (*Store, error) {
	b, err := OpenBucket(address)
	if err != nil {
		return nil, err
	}
	return New(b, cluster, block.NewUUID), nil
}

// OpenMigrating is like Open, for a store that replaces an older one. The parameter from is the URL of
// the old store. See NewMigrating.
func OpenMigrating(address, from string, cluster block.ClusterID) (*Store, error) {
	b, err := OpenBucket(address)
	if err != nil {
		return nil, err
	}
	old, err := OpenBucket(from)
	if err != nil {
		return nil, err
	}
	return NewMigrating(b, old, cluster, block.NewUUID), nil
}

// OpenBucket returns the object store at a URL.
func OpenBucket(address string) (Bucket, error) {
	u, err := url.Parse(address)
	switch {
	case err != nil:
		// Do not return err: it quotes the URL, which may contain a secret.
		return nil, malformed("it cannot be read; a %% in a name is written as %%25")
	case u.User != nil:
		return nil, malformed("it has a user or a key in it, which others could read")
	case u.Scheme == "file":
		return openDir(u)
	case u.Scheme == "s3":
		c, err := parseS3(u)
		if err != nil {
			return nil, err
		}
		return newS3(c, environmentProxy())
	}
	if u.Scheme == "" {
		return nil, malformed("it does not say what kind of store it is; for a folder put file:// before its full path")
	}
	return nil, malformed("%q is no kind of store", u.Scheme)
}

func environmentProxy() proxyFunc {
	proxy := httpproxy.FromEnvironment().ProxyFunc() // a server turns that of net/http off, for its etcd
	return func(r *http.Request) (*url.URL, error) { return proxy(r.URL) }
}

func openDir(u *url.URL) (Bucket, error) {
	switch {
	case u.Host != "":
		return nil, malformed("file://%s has two slashes, so %s is the name of a machine", u.Host, u.Host)
	case !strings.HasPrefix(u.Path, "/") || path.Clean(u.Path) == "/":
		return nil, malformed("it names no folder")
	case u.RawQuery != "" || u.Fragment != "":
		return nil, malformed("a folder takes no ? or #; write %%3F or %%23 for those in its name")
	}
	return NewDir(vfs.NewShared(u.Path), u.Path), nil
}

func parseS3(u *url.URL) (c s3Config, err error) {
	c = s3Config{bucket: u.Host, prefix: strings.Trim(u.Path, "/")}
	if err := s3utils.CheckValidBucketName(c.bucket); err != nil { // Google's bucket names may contain _
		return c, malformed("%q is no name of a bucket", c.bucket)
	}
	if c.prefix != "" {
		if path.Clean("/"+c.prefix) != "/"+c.prefix {
			return c, malformed("the prefix %s has an empty part, . or ..", c.prefix)
		}
		c.prefix += "/"
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil || u.Fragment != "" {
		return c, malformed("what follows its ? cannot be read")
	}
	for key, values := range query {
		value := values[0]
		switch {
		case len(values) > 1:
			return c, malformed("it says %s= twice", key)
		case key == "endpoint":
			c.endpoint, err = parseEndpoint(value)
		case key == "region":
			c.region = value
		case key == "proxy" && (value == "on" || value == "off"):
			on := value == "on"
			c.proxy = &on
		case key == "proxy":
			err = malformed("proxy= is on or off")
		default:
			err = malformed("it has no %s=, only endpoint=, region= and proxy=", key)
		}
		if err != nil {
			return c, err
		}
	}
	if c.region != "" && !isRegion(c.region) {
		return c, malformed("region= is a word such as eu-central-1")
	}
	if c.endpoint == nil && variable("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") != "true" {
		for _, name := range []string{"AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"} {
			if value := variable(name); value != "" && c.endpoint == nil {
				if c.endpoint, err = parseEndpoint(value); err != nil {
					return c, block.Wrap(block.Invalid, err, "%s", name)
				}
			}
		}
	}
	return c, nil
}

// firstRegion returns the region to use for the first request. A server that expects another region
// names it in its response.
func firstRegion(c s3Config) string {
	if c.endpoint != nil && c.region == "" {
		if region := s3utils.GetRegionFromURL(*c.endpoint); isRegion(region) {
			return region
		}
	}
	for _, region := range []string{c.region, variable("AWS_REGION"), variable("AWS_DEFAULT_REGION")} {
		if isRegion(region) {
			return region
		}
	}
	return defaultRegion
}

// isRegion reports whether text can be a region, and so a part of a host's name.
func isRegion(text string) bool { return text != "" && strings.Trim(text, regionLetters) == "" }

const regionLetters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_"

func parseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	switch {
	case err != nil || u.User != nil:
		return nil, malformed("endpoint= is not http:// or https:// and the address of a server") // may contain a key
	case u.Scheme != "http" && u.Scheme != "https" || u.Host == "" || strings.Trim(u.Path, "/") != "" ||
		u.RawQuery != "" || u.Fragment != "":
		return nil, malformed("endpoint=%s is not http:// or https:// and the address of a server", text)
	}
	host := u.Host
	if port := u.Port(); u.Scheme == "https" && port == "443" || u.Scheme == "http" && port == "80" {
		host = strings.TrimSuffix(host, ":"+port) // request signatures omit the default port
	}
	return &url.URL{Scheme: u.Scheme, Host: host}, nil
}

// ReadObject reads and checks one cold object. It also returns the object's size in bytes. The
// address is the store's URL followed by the object's path in the store. An encrypted object needs a key.
func ReadObject(ctx context.Context, address string, keys ...seal.Key) (*Object, int64, error) {
	u, err := url.Parse(address)
	if err != nil || u.Path == "" || strings.HasSuffix(u.Path, "/") {
		return nil, 0, malformed("it names no object")
	}
	folder, name := path.Split(u.Path)
	store, inside, sealed := strings.Cut(u.Path, "/"+sealedDir)
	if sealed {
		folder, name = store, inside
	}
	u.Path, u.RawPath = folder, ""
	b, err := OpenBucket(u.String())
	if err != nil {
		return nil, 0, err
	}
	if sealed {
		b = Keyed(b, Encryption{Keys: keys})
	}
	p, err := b.Get(ctx, name, 0, maxObjectBytes+1)
	if err != nil {
		return nil, 0, err
	}
	o, err := Decode(p)
	if err != nil {
		return nil, 0, block.Wrap(block.KindOf(err), err, "%s of %s", name, b)
	}
	return o, int64(len(p)), nil
}
