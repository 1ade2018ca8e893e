package tier

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/url"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"firn.io/firn/internal/block"
)

// Credentials are what a bucket otherwise takes from the environment.
type Credentials struct {
	AccessKey, SecretKey, SessionToken string
	// Authorities are certificates in PEM format. Without any, those of the machine count.
	Authorities string
}

// String keeps the keys out of messages.
func (Credentials) String() string { return "(secret)" }

// FromEnvironment returns the URL and the credentials with which OpenBucketWith, on any machine, opens the bucket
// that OpenBucket opens here.
func FromEnvironment(ctx context.Context, address string) (string, Credentials, error) {
	opened, err := OpenBucket(address)
	if err != nil {
		return "", Credentials{}, err
	}
	b, ok := opened.(*s3)
	if !ok {
		return opened.String(), Credentials{}, nil
	}
	keys, err := b.link.keys.GetWithContext(&credentials.CredContext{Context: ctx})
	if err != nil {
		return "", Credentials{}, err
	}
	bundle, err := readBundle()
	return b.portableURL(), Credentials{keys.AccessKeyID, keys.SecretAccessKey, keys.SessionToken, string(bundle)}, err
}

// portableURL is the URL with what the environment has added. Unlike String, it does not fix a guessed region.
func (c s3Config) portableURL() string {
	address, joint := "s3://"+c.bucket+"/"+readable.Replace(c.prefix), "?"
	add := func(setting string) { address, joint = address+joint+setting, "&" }
	if c.endpoint != nil {
		add("endpoint=" + c.endpoint.String())
	}
	if region := firstRegion(c); c.region != "" || c.endpoint != nil && region != defaultRegion {
		add("region=" + region)
	}
	switch {
	case c.proxy == nil:
	case *c.proxy:
		add("proxy=on")
	default:
		add("proxy=off")
	}
	return address
}

// OpenBucketWith is like OpenBucket, but takes neither keys nor an endpoint from the environment. It begins with
// first, and calls renew whenever the server refuses the keys.
func OpenBucketWith(address string, first Credentials, renew func(context.Context) Credentials) (Bucket, error) {
	opened, err := OpenBucket(address)
	b, ok := opened.(*s3)
	if err != nil || !ok {
		return opened, err
	}
	if first.AccessKey == "" || first.SecretKey == "" {
		return nil, block.Errorf(block.Invalid, "%s needs an access key and a secret key: give both", b)
	}
	c := b.s3Config
	if u, err := url.Parse(address); err == nil && !u.Query().Has("endpoint") {
		c.endpoint = nil
	}
	c.keys = &givenKeys{now: first, renew: renew}
	if b, err = newS3(c, environmentProxy()); err != nil {
		return nil, err
	}
	if first.Authorities != "" {
		pool := x509.NewCertPool()
		if !pool.AppendCertsFromPEM([]byte(first.Authorities)) {
			return nil, block.Errorf(block.Invalid, "AWS_CA_BUNDLE holds no certificate in PEM format: name another file")
		}
		b.link.http.TLSClientConfig, b.link.ready = &tls.Config{RootCAs: pool}, true
	}
	return b, nil
}

// givenKeys is a credentials.Provider. The library calls it under a lock.
type givenKeys struct {
	now   Credentials
	renew func(context.Context) Credentials
	used  bool
}

// Retrieve implements credentials.Provider.
func (g *givenKeys) Retrieve() (credentials.Value, error) { return g.RetrieveWithCredContext(nil) }

// RetrieveWithCredContext implements credentials.Provider.
func (g *givenKeys) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	ctx := context.Background()
	if cc != nil && cc.Context != nil {
		ctx = cc.Context
	}
	if g.used {
		g.now = g.renew(ctx)
	}
	g.used = true
	return credentials.Value{AccessKeyID: g.now.AccessKey, SecretAccessKey: g.now.SecretKey,
		SessionToken: g.now.SessionToken, SignerType: credentials.SignatureV4}, nil
}

// IsExpired implements credentials.Provider.
func (g *givenKeys) IsExpired() bool { return false }
