package nfs

import (
	"bytes"
	"io"
	"net"
	"slices"
	"testing"
)

var (
	localIO     = fragment(lastFragment, words(91, 0, 2, 400122, 1, 1, 0, 0, 0, 0, 1, 2, 3, 4))
	unavailable = fragment(lastFragment, words(91, 1, 0, 0, 0, 1))
)

// talking is a client that sends what a reader has, and keeps what it is sent.
type talking struct {
	net.Conn
	r   io.Reader
	got bytes.Buffer
}

func (c *talking) Read(p []byte) (int, error)  { return c.r.Read(p) }
func (c *talking) Write(p []byte) (int, error) { return c.got.Write(p) }

// TestOtherProgramsAreRefused lets a call of LOCALIO arrive at each byte of the server's replies. It must
// not reach the server, and its answer must not tear a reply apart.
func TestOtherProgramsAreRefused(t *testing.T) {
	first := slices.Concat(fragment(0, []byte("two ")), fragment(lastFragment, []byte("fragments")))
	second := fragment(lastFragment, []byte("the next reply"))
	both := slices.Concat(first, second)
	for at := range len(both) + 1 {
		client := &talking{r: bytes.NewReader(slices.Concat(localIO, punch))}
		c := addCommits(client)
		c.Write(both[:at])
		if passed, err := io.ReadAll(c); err != nil || !bytes.Equal(passed, punched) {
			t.Fatalf("the server gets %x, %v", passed, err)
		}
		if n, err := c.Write(both[at:]); err != nil || n != len(both)-at {
			t.Fatal(n, err)
		}
		want := slices.Concat(both, unavailable)
		if at == 0 {
			want = slices.Concat(unavailable, both)
		} else if at <= len(first) {
			want = slices.Concat(first, unavailable, second)
		}
		if !bytes.Equal(client.got.Bytes(), want) {
			t.Errorf("after %d bytes: the client gets %q", at, client.got.Bytes())
		}
	}
}

func TestRefusalsAreLimited(t *testing.T) {
	c := addCommits(&talking{r: bytes.NewReader(bytes.Repeat(localIO, maxRefusalBytes))})
	c.Write(words(lastFragment | 100))
	if _, err := io.ReadAll(c); err == nil {
		t.Error("refusals pile up without limit")
	}
}
