package server

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/progress"
)

const (
	// etcdPoll is how often a running role checks that etcd answers.
	etcdPoll = 5 * time.Second
	// etcdVersionTime limits the query for etcd's version.
	etcdVersionTime = time.Second
)

// EtcdConfig says how to reach an external etcd.
type EtcdConfig struct {
	Endpoints string // separated by commas
	TLS       certs.Files
	opened    *certs.Certificates
}

// Check returns an error if an endpoint is not a valid address of etcd.
func (e *EtcdConfig) Check() error {
	for _, text := range strings.Split(e.Endpoints, ",") {
		text = strings.TrimSpace(text)
		host := text
		if scheme, _, ok := strings.Cut(text, "://"); ok {
			u, err := url.Parse(text)
			if err != nil || scheme != "http" && scheme != "https" {
				return block.Errorf(block.Invalid, "--etcd %s: write it as http://HOST:2379 or https://HOST:2379", text)
			}
			host = u.Host
		}
		h, port, err := net.SplitHostPort(host)
		if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil || h == "" {
			return block.Errorf(block.Invalid,
				"--etcd %s: write it as http://HOST:2379, with the port; several are separated by commas", text)
		}
	}
	return nil
}

// Certificates reads the certificates for etcd. It always returns the same ones, or nil if no
// endpoint uses TLS.
func (e *EtcdConfig) Certificates() (*certs.Certificates, error) {
	switch {
	case e.opened != nil:
		return e.opened, nil
	case (e.TLS.Cert == "") != (e.TLS.Key == ""):
		return nil, block.Errorf(block.Invalid, "--etcd-cert and --etcd-key must be given together")
	case e.TLS == (certs.Files{}) && len(e.TLSAddrs()) == 0:
		return nil, nil
	}
	opened, err := e.TLS.Open("etcd", tls.VersionTLS12)
	if err == nil {
		e.opened = opened
	}
	return e.opened, err
}

func (e *EtcdConfig) endpoints() []string {
	out := strings.Split(e.Endpoints, ",")
	for i := range out {
		out[i] = strings.TrimSpace(out[i])
	}
	return out
}

// TLSAddrs returns HOST:PORT of each https:// endpoint.
func (e *EtcdConfig) TLSAddrs() (out []string) {
	for _, endpoint := range e.endpoints() {
		if addr, ok := strings.CutPrefix(endpoint, "https://"); ok {
			out = append(out, strings.TrimRight(addr, "/"))
		}
	}
	return out
}

// Exposed returns the endpoints beyond loopback that are used without TLS, sorted.
func (e *EtcdConfig) Exposed() (out []string) {
	secured := e.TLS != (certs.Files{}) || len(e.TLSAddrs()) > 0 // applies to endpoints without a scheme
	for _, endpoint := range e.endpoints() {
		addr, plain := strings.CutPrefix(endpoint, "http://")
		if addr = strings.TrimRight(addr, "/"); (plain || !secured) && !address.IsLoopback(addr) {
			out = append(out, addr)
		}
	}
	slices.Sort(out)
	return out
}

func (e *EtcdConfig) config() (meta.EtcdConfig, error) {
	cfg := meta.EtcdConfig{Endpoints: e.endpoints()}
	certificates, err := e.Certificates()
	if certificates != nil {
		cfg.Creds = certificates.Creds()
	}
	return cfg, err
}

// Dial connects to etcd, and changes nothing there. It waits until etcd answers or ctx ends.
func (e *EtcdConfig) Dial(ctx context.Context) (*meta.Etcd, error) {
	cfg, err := e.config()
	if err != nil {
		return nil, err
	}
	return meta.OpenEtcd(ctx, cfg)
}

// open connects to etcd and finds the cluster, or creates it. While etcd does not answer, or has no room for
// a new cluster, open keeps waiting until ctx ends. It reports the wait in the log, on a terminal, and as the
// reason why the role is not ready.
func (e *EtcdConfig) open(ctx context.Context, c progress.Reporter, page *daemon.Page,
	parts *daemon.Stack) (*meta.Etcd, block.ClusterID, error) {
	cfg, err := e.config()
	if err != nil {
		return nil, block.ClusterID{}, err
	}
	e.opened.LogTo(parts.Log)
	if err := e.opened.MustAllow(x509.ExtKeyUsageClientAuth); err != nil { // only a warning: etcd may not check it
		parts.Log.Warn("etcd may refuse this process", "err", err)
	}
	page.WaitsFor("etcd at %s does not answer yet", e.Endpoints)
	var store *meta.Etcd
	var found meta.ClusterMeta
	err = c.Waiting(ctx, "waiting for etcd at "+e.Endpoints, func(ctx context.Context) (err error) {
		for patience := daemon.EtcdQuiet; ; patience = daemon.EtcdRepeat {
			store, found, err = e.connect(ctx, cfg, patience)
			if err == nil || ctx.Err() != nil {
				return err
			}
			switch block.KindOf(err) {
			case block.Unavailable:
				parts.Log.Warn("waiting for etcd: start it, or correct --etcd", "addr", e.Endpoints, "err", err)
			case block.NoSpace:
				parts.Log.Warn("waiting for room in etcd", "addr", e.Endpoints, "err", err)
			default:
				return err
			}
			page.WaitsFor("%v", err)
		}
	})
	if err != nil {
		return nil, block.ClusterID{}, err
	}
	parts.Push("etcd client", func(context.Context) error { return store.Close() })
	parts.Push("watch of etcd", watchEtcd(parts.Log, store))
	asking, cancel := context.WithTimeout(ctx, etcdVersionTime)
	defer cancel()
	// If there is no answer, `firn health` will report it.
	u, _ := store.Usage(asking)
	if u.Outdated() != "" {
		parts.Log.Error("this version of etcd can cause reads of old data",
			"err", u.Outdated(), "remedy", meta.InstallEtcd)
	}
	if len(u.Unnamed) > 0 {
		parts.Log.Warn("--etcd names one member of several", "addr", e.Endpoints, "remedy", u.NameMembers())
	}
	page.WaitsFor("it is still starting")
	return store, found.ID, nil
}

// watchEtcd logs when etcd stops answering and when it answers again, until stop is called.
func watchEtcd(log *slog.Logger, store meta.Store) (stop func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		look := time.NewTicker(etcdPoll)
		defer look.Stop()
		for away := false; ; {
			select {
			case <-look.C:
			case <-ctx.Done():
				return
			}
			_, err := store.Get(ctx, meta.ClusterKey)
			switch {
			case ctx.Err() != nil:
				return
			case err != nil && !away:
				log.Warn("waiting for etcd", "err", err)
			case err == nil && away:
				log.Info("etcd answers again")
			}
			away = err != nil
		}
	}()
	return func(context.Context) error {
		cancel()
		<-ended
		return nil
	}
}

func (e *EtcdConfig) connect(ctx context.Context, cfg meta.EtcdConfig, patience time.Duration) (*meta.Etcd,
	meta.ClusterMeta, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	store, err := meta.OpenEtcd(ctx, cfg)
	if err != nil {
		return nil, meta.ClusterMeta{}, err
	}
	found, err := meta.InitCluster(ctx, store, block.NewUUID())
	if err != nil {
		store.Close()
		return nil, found, err
	}
	return store, found, nil
}
