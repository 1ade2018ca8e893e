package meta_test

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// TestEtcdInTheProcess runs the suite on an embedded etcd without a port, as in `firn up`.
func TestEtcdInTheProcess(t *testing.T) {
	t.Parallel()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	cfg := embed.NewConfig()
	cfg.Name, cfg.Dir, cfg.LogLevel, cfg.LogOutputs = "test", t.TempDir(), "fatal", []string{t.TempDir() + "/etcd.log"}
	cfg.ListenPeerUrls, cfg.ListenClientUrls = nil, nil
	unused, err := url.Parse("http://127.0.0.1:2380")
	if err != nil {
		t.Fatal(err)
	}
	cfg.AdvertisePeerUrls, cfg.AdvertiseClientUrls = []url.URL{*unused}, []url.URL{*unused}
	cfg.InitialCluster = "test=" + unused.String()
	etcd, err := embed.StartEtcd(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer etcd.Close()
	<-etcd.Server.ReadyNotify()
	open := func(*testing.T) meta.Store { return meta.WrapEtcd(v3client.New(etcd.Server), "the embedded one") }
	metatest.Run(t, onSystem(l, open))
	u, err := open(t).(*meta.Etcd).Usage(context.Background())
	if err != nil || u.Bytes == 0 || u.Alarm() {
		t.Fatalf("usage %+v, %v", u, err)
	}
}

func TestEtcdThatIsNotThere(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	defer cancel()
	_, err := meta.OpenEtcd(ctx, meta.EtcdConfig{Endpoints: []string{accepttest.Refusing(t)}})
	if !errors.Is(err, block.Unavailable) || len(fmt.Sprint(err)) > 300 {
		t.Fatalf("no etcd at all: %v", err)
	}
	if _, err := meta.OpenEtcd(ctx, meta.EtcdConfig{}); err == nil {
		t.Fatal("no endpoints, no error")
	}
}
