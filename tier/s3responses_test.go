package tier

import (
	"bytes"
	"context"
	"crypto/md5"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

func serving(t *testing.T, h http.HandlerFunc) Bucket {
	s := httptest.NewServer(h)
	t.Cleanup(s.Close)
	return open(t, "s3://cold/p?endpoint="+url.QueryEscape(s.URL))
}

// TestPagesAreOutages checks that no request takes an answer of 200 for a success unless an S3 server wrote it.
func TestPagesAreOutages(t *testing.T) {
	withKeys(t)
	const entry = "<Contents><Key>p/a/x</Key></Contents>"
	listings := []string{
		"<html><body>Maintenance</body></html>", "", "<Error><Code>InternalError</Code></Error>",
		"<ListAllMyBucketsResult/>", "<ListBucketResult>" + entry,
		"<ListBucketResult><IsTruncated>true</IsTruncated>" + entry + "</ListBucketResult>",
		"<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>again</NextContinuationToken></ListBucketResult>",
		"<ListBucketResult><Contents><Key>p/b/x</Key></Contents></ListBucketResult>",
	}
	calls := map[string]func() error{}
	for _, body := range listings {
		b := open(t, responding(t, 200, nil, body))
		calls["List: "+body] = func() error { return b.List(t.Context(), "a/", func(Item) bool { return true }) }
		calls["Next: "+body] = func() error { _, err := b.Next(t.Context(), "a/", "", 10); return err }
	}
	for _, kind := range []string{"text/html", "application/octet-stream"} {
		b := open(t, responding(t, 200, http.Header{"Content-Type": {kind}}, listings[0]))
		calls["Get: "+kind] = func() error { _, err := b.Get(t.Context(), "x", 0, 1000); return err }
		calls["Put: "+kind] = func() error { return b.Put(t.Context(), "x", []byte("x")) }
		calls["Delete: "+kind] = func() error { return b.Delete(t.Context(), "x") }
	}
	var all sync.WaitGroup // each call pauses between its attempts
	for name, call := range calls {
		all.Go(func() {
			if err := call(); err == nil || !Passing(err) {
				t.Errorf("a page was believed: %s: %v", name, err)
			}
		})
	}
	all.Wait()
}

// TestInterruptedListing checks that a listing that ends between two pages does not count as complete.
func TestInterruptedListing(t *testing.T) {
	withKeys(t)
	b := open(t, responding(t, 200, nil, `<ListBucketResult><IsTruncated>true</IsTruncated>
		<NextContinuationToken>2</NextContinuationToken><Contents><Key>p/x</Key><Size>7</Size>
		<LastModified>2026-12-23T00:00:00.000Z</LastModified><StorageClass>GLACIER</StorageClass></Contents>
		</ListBucketResult>`))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var got Item
	err := b.List(ctx, "", func(i Item) bool { got = i; cancel(); return true })
	if want := (Item{"x", 7, time.Date(2026, 12, 23, 0, 0, 0, 0, time.UTC), true}); err == nil || got != want {
		t.Errorf("%+v, %v", got, err)
	}
}

func FuzzListing(f *testing.F) {
	f.Add([]byte("<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"))
	f.Fuzz(func(t *testing.T, p []byte) {
		if isListing(p, "ListBucketResult", "") && !bytes.Contains(p, []byte("ListBucketResult")) {
			t.Errorf("%q is taken for a listing", p)
		}
	})
}

// TestReasonsOfStores checks that a refusal has the server's words and the right reason, and is not worth a retry.
func TestReasonsOfStores(t *testing.T) {
	withKeys(t)
	for _, c := range []struct {
		status        int
		code, message string
		reason        error
	}{
		{403, "AccessDenied", "Forbidden: Bucket size quota is reached", ErrFull},
		{403, "QuotaExceeded", "", ErrFull},
		{400, "XMinioAdminBucketQuotaExceeded", "Bucket quota exceeded", ErrFull},
		{507, "XMinioStorageFull", "Storage backend has reached its minimum free drive threshold", ErrFull},
		{403, "InvalidObjectState", "not valid for this storage class", ErrArchived},
		{403, "AccessDenied", "Access Denied because object protected by object lock", ErrLocked},
		{400, "InvalidRequest", "Object is WORM protected and cannot be overwritten", ErrLocked},
		{400, "KMS.DisabledException", "the key is disabled", ErrRefused},
		{403, "AccessDenied", "user/quota is not authorized to perform s3:PutObject", block.Denied},
	} {
		b := open(t, responding(t, c.status, nil,
			"<Error><Code>"+c.code+"</Code><Message>"+c.message+"\u009b2J</Message></Error>"))
		_, get := b.Get(t.Context(), "x", 0, 1)
		for _, err := range []error{get, b.Put(t.Context(), "x", []byte("x")), b.Delete(t.Context(), "x")} {
			if !errors.Is(err, c.reason) || Passing(err) || !strings.Contains(err.Error(), c.code+": "+c.message) ||
				strings.Contains(err.Error(), "endpoint= ") || strings.Contains(err.Error(), "\u009b") {
				t.Errorf("%s: %v", c.code, err)
			}
		}
	}
	b := open(t, responding(t, 409, nil, "<Error><Code>ConditionalRequestConflict</Code></Error>"))
	if err := b.Put(t.Context(), "x", nil); err == nil || !Passing(err) {
		t.Errorf("a conflict: %v", err)
	}
}

// TestMisleadingWords checks that an error's code goes before the words in its message.
func TestMisleadingWords(t *testing.T) {
	withKeys(t)
	b := open(t, responding(t, 404, nil,
		"<Error><Code>NoSuchBucket</Code><Message>Bucket not found: immutable-backups</Message></Error>"))
	if err := b.Delete(t.Context(), "x"); !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), "no bucket") {
		t.Errorf("a missing bucket: %v", err)
	}
	b = open(t, responding(t, 400, nil,
		"<Error><Code>ThrottlingException</Code><Message>The quota of requests is used up</Message></Error>"))
	if err := b.Delete(t.Context(), "x"); err == nil || !Passing(err) {
		t.Errorf("too many requests: %v", err)
	}
}

// refusing is a file system in which no file can be opened.
type refusing struct {
	vfs.FS
	err error
}

func (r refusing) Open(string, vfs.Flags, vfs.Class) (vfs.File, error) { return nil, r.err }

func TestReasonsOfFolders(t *testing.T) {
	dir := t.TempDir()
	for cause, reason := range map[error]error{
		block.Wrap(block.NoSpace, syscall.EDQUOT, "open"): ErrFull,
		block.Wrap(block.Internal, syscall.EROFS, "open"): ErrReadOnly,
		block.Wrap(block.NoSpace, syscall.EMFILE, "open"): nil,
	} {
		err := NewDir(refusing{vfs.NewOS(), cause}, dir).Put(t.Context(), "x", nil)
		if err == nil || Passing(err) != (reason == nil) || reason != nil && !errors.Is(err, reason) {
			t.Errorf("%v: %v", cause, err)
		}
	}
	if err := os.Symlink(filepath.Join(dir, "unmounted", "a"), filepath.Join(dir, "a")); err != nil {
		t.Fatal(err)
	}
	for _, under := range []string{"a/", "a/b/"} {
		wantKind(t, NewDir(vfs.NewOS(), dir).List(t.Context(), under, func(Item) bool { return true }),
			block.Unavailable, "a link that leads nowhere")
	}
}

// TestAddOnly checks uploads to servers that demand, take or refuse If-None-Match.
func TestAddOnly(t *testing.T) {
	withKeys(t)
	for _, server := range []string{"demands", "takes", "refuses"} {
		objects, refused := map[string][]byte{}, 0
		b := serving(t, func(w http.ResponseWriter, r *http.Request) {
			refuse := func(status int, code string) {
				w.WriteHeader(status)
				fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
			}
			body, _ := io.ReadAll(r.Body) // a short body fails the ETag
			switch conditional := r.Header.Get("If-None-Match") == "*"; {
			case r.Method == http.MethodGet:
				http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(objects[r.URL.Path]))
			case server == "demands" && !conditional:
				refuse(403, "AccessDenied")
			case server == "refuses" && conditional:
				refused++
				refuse(501, "NotImplemented")
			case conditional && objects[r.URL.Path] != nil:
				refuse(412, "PreconditionFailed")
			default:
				objects[r.URL.Path] = body
				w.Header().Set("ETag", fmt.Sprintf(`"%x"`, md5.Sum(body)))
			}
		})
		AddOnly(b)
		for range 2 { // the second time as after a lost answer
			if err := b.Put(t.Context(), "x", []byte("one")); err != nil {
				t.Errorf("a server that %s the header: %v", server, err)
			}
		}
		err := b.Put(t.Context(), "x", []byte("two"))
		got, _ := b.Get(t.Context(), "x", 0, 3) // compared below
		if (err == nil) != (string(got) == "two") || (err == nil) == (server == "demands") || refused > 2 {
			t.Errorf("a server that %s the header has %q, and refused %d times: %v", server, got, refused, err)
		}
	}
}

// TestAsOf reads a bucket in which one object was written over, one deleted and one added.
func TestAsOf(t *testing.T) {
	withKeys(t)
	now := serving(t, func(w http.ResponseWriter, r *http.Request) {
		if !r.URL.Query().Has("versions") {
			http.ServeContent(w, r, "", time.Unix(1, 0), strings.NewReader(r.URL.Query().Get("versionId")))
			return
		}
		fmt.Fprint(w, "<ListVersionsResult>")
		for _, v := range []string{"Version a 3", "Version a 1", "Version ab 1", "DeleteMarker b 3", "Version b 1",
			"Version c 5", "Version c 3"} {
			if v := strings.Fields(v); strings.HasPrefix("p/"+v[1], r.URL.Query().Get("prefix")) {
				fmt.Fprintf(w, "<%s><Key>p/%s</Key><VersionId>%[2]s%s</VersionId><LastModified>2026-12-0%[3]sT00:00:00Z</LastModified></%[1]s>",
					v[0], v[1], v[2])
			}
		}
		fmt.Fprint(w, "</ListVersionsResult>")
	})
	for day, want := range map[int]string{2: "a1 ab1 b1", 4: "a3 ab1 c3"} {
		b, err := AsOf(now, time.Date(2026, 12, day, 0, 0, 0, 0, time.UTC))
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		err = b.List(t.Context(), "", func(i Item) bool {
			p, err := b.Get(t.Context(), i.Name, 0, 10)
			got = append(got, string(p))
			return err == nil
		})
		if err != nil || strings.Join(got, " ") != want {
			t.Errorf("day %d: %q, %v; want %s", day, got, err, want)
		}
		if p, err := b.Get(t.Context(), "c", 0, 10); err != nil || string(p) != "c3" {
			t.Errorf("day %d: the first version of c is %q, %v", day, p, err)
		}
		_, err = b.Get(t.Context(), map[int]string{2: "d", 4: "b"}[day], 0, 10)
		wantKind(t, err, block.NotFound, "")
	}
}
