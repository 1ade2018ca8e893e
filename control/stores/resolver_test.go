package stores

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

type awayCatalog struct{ meta.Store }

func (awayCatalog) Get(context.Context, string) (meta.KV, error) {
	return meta.KV{}, block.Errorf(block.Unavailable, "away")
}

func TestOpenStoreFollowsItsKeys(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if shown := r.Header.Get("Authorization"); !strings.Contains(shown, "NEWKEY") {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprintf(w, "<Error><Code>AccessDenied</Code><Message>%s</Message></Error>", shown)
			return
		}
		fmt.Fprint(w, "<ListBucketResult><Name>kept</Name><IsTruncated>false</IsTruncated></ListBucketResult>")
	}))
	defer server.Close()
	ok := func(_ any, err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	ctx, r := t.Context(), NewResolver(meta.NewMem(clock.System{}).Client())
	b := meta.BackupStore{Name: "far", URL: "s3://kept?endpoint=" + server.URL, Secrets: meta.StoreSecrets{
		AccessKey: "OLDKEY", SecretKey: "secret",
		Authorities: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))}}
	ok(nil, meta.AddBackupStore(ctx, r.catalog, b))
	s, err := r.Open(ctx, "far")
	ok(s, err)
	replace := func(url string) {
		next := b
		next.URL, next.Secrets.AccessKey = url, "NEWKEY"
		ok(meta.RemoveBackupStore(ctx, r.catalog, "far", 0, nil))
		ok(nil, meta.AddBackupStore(ctx, r.catalog, next))
	}
	replace("s3://other?endpoint=" + server.URL)
	if _, err := s.Volumes(ctx); !errors.Is(err, block.Denied) || strings.Contains(fmt.Sprint(err, b), "OLDKEY") {
		t.Errorf("with refused keys, and new ones for another store: %v", err)
	}
	replace(b.URL)
	ok(s.Volumes(ctx))

	ok(r.OpenLimited(ctx, "far"))
	r.catalog = awayCatalog{}
	s, err = r.Open(ctx, "far")
	ok(s, err)
	ok(s.Volumes(ctx))
}
