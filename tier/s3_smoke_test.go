//go:build smoke || e2e || system || long

package tier

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

func TestS3(t *testing.T) {
	server := process.S3(t, t.TempDir())
	checkBucket(t, open(t, server.URL("names", server.Addr)))
	checkStore(t, open(t, server.URL("cold", server.Addr)))
	odd := open(t, strings.Replace(server.URL("cold", server.Addr), "?", "/Gr%C3%B6%C3%9Fe+100%25 %23?", 1))
	checkStore(t, odd)
	if want := "/Größe+100%25 %23/?"; !strings.Contains(odd.String(), want) {
		t.Errorf("%s does not have %s", odd, want)
	}

	store := func(address string) error { return newStore(open(t, address), 1).Check(t.Context()) }
	missing := strings.Replace(server.URL("cold", server.Addr), "cold", "clod", 1)
	wantKind(t, store(missing), block.Unavailable, "there is no bucket clod: create it")

	proxy, err := faultproxy.New(server.Addr)
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	behind := server.URL("behind", proxy.Addr())
	if err := store(behind); err != nil {
		t.Fatal(err)
	}
	proxy.Set(faultproxy.Blackhole, 0)
	over, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	wantKind(t, newStore(open(t, behind), 1).Check(over), block.Unavailable, "no answer in time")
	proxy.Set(faultproxy.Refuse, 0)
	proxy.Cut()
	wantKind(t, store(behind), block.Unavailable, "no answer; see that endpoint= is right and the server runs")
	proxy.Set(faultproxy.Pass, 0)
	if err := store(behind); err != nil {
		t.Fatal(err)
	}

	address := server.URL("cold", server.Addr)
	t.Setenv("AWS_SECRET_ACCESS_KEY", "not-the-secret")
	wantKind(t, store(address), block.Denied, "the secret key does not belong")
	t.Setenv("AWS_ACCESS_KEY_ID", "nobody")
	wantKind(t, store(address), block.Denied, "does not know the access key")
}

// TestKeysAreReadAgain checks that new keys in the file are used without a restart.
func TestKeysAreReadAgain(t *testing.T) {
	server := process.S3(t, t.TempDir())
	id, secret := os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY")
	file := filepath.Join(t.TempDir(), "credentials")
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	write := func(text string) {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	s := newStore(open(t, server.URL("keys", server.Addr)), 1)
	wantKind(t, s.Check(t.Context()), block.Denied,
		"there are no keys for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them to "+file)
	write("[default]\naws_access_key_id = " + id + "\nthe-secret-alone-on-a-line\n")
	err := s.Check(t.Context())
	wantKind(t, err, block.Denied, file+" gives no keys")
	if strings.Contains(err.Error(), "alone") {
		t.Errorf("a line of the credentials file is shown: %v", err)
	}
	write("[default]\naws_access_key_id = " + id + "\naws_secret_access_key = an-old-one\n")
	wantKind(t, s.Check(t.Context()), block.Denied, "the secret key does not belong")
	write("[default]\naws_access_key_id = " + id + "\naws_secret_access_key = " + secret + "\n")
	if err := s.Check(t.Context()); err != nil {
		t.Fatal(err)
	}
}
