package bootstrap

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
)

func TestReadSecrets(t *testing.T) {
	good := strings.Repeat("a", minSecretBytes)
	for want, files := range map[string]map[string]string{
		"<nil>":        {"server": good},
		"cannot read":  {"node": good},
		"must have 32": {"server": good, "node": good[1:] + "\n"},
		"to 4096":      {"server": strings.Repeat(good, 200)},
		"are the same": {"server": good, "node": good + "\n"},
	} {
		dir := t.TempDir()
		for name, text := range files {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		_, err := ReadSecrets(dir)
		if got := fmt.Sprint(err); !strings.Contains(got, want) || strings.Contains(got, good[1:]) {
			t.Errorf("got %s, want %q", got, want)
		}
	}
}

// The name and the certificate of a secret can be seen by others, and open nothing.
func TestOnlyTheKeyProvesASecret(t *testing.T) {
	ours, _ := newSecret([]byte("ours"))
	other, _ := newSecret([]byte("other"))
	handshake := func(shown tls.Certificate) error {
		near, far := net.Pipe()
		var calling sync.WaitGroup
		defer calling.Wait()
		defer near.Close()
		config := ours.tls()
		config.Certificates = []tls.Certificate{shown}
		calling.Go(func() { io.Copy(io.Discard, tls.Client(far, config)) })
		return tls.Server(near, ours.tls()).Handshake()
	}
	if err := handshake(ours.pair); err != nil {
		t.Error(err)
	}
	if err := handshake(other.pair); !errors.Is(err, errOtherSecret) {
		t.Errorf("another secret: %v", err)
	}
	if handshake(tls.Certificate{Certificate: ours.pair.Certificate, PrivateKey: other.pair.PrivateKey}) == nil {
		t.Error("the certificate is accepted without its key")
	}
}

func FuzzParsePeers(f *testing.F) {
	for _, seed := range []string{"10.0.0.1", "[::1]:80", " Firn.Example ", "", "a:0", "http://a"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if first, err := ParsePeers([]string{text}); err == nil {
			if again, err := ParsePeers([]string{string(first[0])}); !slices.Equal(first, again) {
				t.Fatalf("%v becomes %v, %v", first, again, err)
			}
		}
	})
}
