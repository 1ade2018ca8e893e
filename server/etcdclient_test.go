package server

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/certs"
)

// scripted answers one Get after the other with the next error.
type scripted struct {
	meta.Store
	errs []error
}

func (s *scripted) Get(context.Context, string) (kv meta.KV, err error) {
	err, s.errs = s.errs[0], s.errs[1:]
	return kv, err
}

// TestOutageOfEtcdIsLogged checks that a running role logs one line when etcd goes away, and one when
// it is back.
func TestOutageOfEtcdIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		away := errors.New("no answer")
		store := &scripted{errs: []error{nil, away, away, away, nil, nil, away}}
		looks := len(store.errs)
		var said strings.Builder
		stop := watchEtcd(slog.New(slog.NewTextHandler(&said, nil)), store)
		time.Sleep(time.Duration(looks)*etcdPoll + time.Second)
		if err := stop(t.Context()); err != nil || len(store.errs) > 0 {
			t.Errorf("%v, %d looks are left", err, len(store.errs))
		}
		if got := said.String(); strings.Count(got, "waiting for etcd") != 2 ||
			strings.Count(got, "etcd answers again") != 1 || strings.Count(got, "\n") != 3 {
			t.Errorf("the log:\n%s", got)
		}
	})
}

func TestExposedEtcd(t *testing.T) {
	for _, c := range []struct {
		flags EtcdConfig
		want  []string
	}{
		{EtcdConfig{Endpoints: "http://127.0.0.1:2379/,localhost:2379,http://[::1]:2379"}, nil},
		{EtcdConfig{Endpoints: "http://b:2379, a:2379"}, []string{"a:2379", "b:2379"}},
		{EtcdConfig{Endpoints: "https://a:2379,http://b:2379,c:2379"}, []string{"b:2379"}},
		{EtcdConfig{Endpoints: "a:2379", TLS: certs.Files{CA: "ca.pem"}}, nil},
	} {
		if got := c.flags.Exposed(); !slices.Equal(got, c.want) {
			t.Errorf("%s: %v", c.flags.Endpoints, got)
		}
	}
}
