package etcd

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func quietConfig(t *testing.T) Config {
	return Config{Dir: t.TempDir(), Log: slog.New(slog.DiscardHandler), Failed: func(error) {}}
}

func putRecord(ctx context.Context, e *Server, key, value string) error {
	_, err := e.store.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.Root+key, []byte(value), 0)}})
	return err
}

func replaceInDatabase(t *testing.T, cfg Config, old, changed string) {
	name := filepath.Join(cfg.Dir, "member", "snap", "db")
	text, err := os.ReadFile(name)
	if must(t, err); !bytes.Contains(text, []byte(old)) {
		t.Fatalf("the database lacks %q", old)
	}
	must(t, os.WriteFile(name, bytes.ReplaceAll(text, []byte(old), []byte(changed)), 0o600))
}

// TestStartCorrectsAKey: otherwise the record would be missing.
func TestStartCorrectsAKey(t *testing.T) {
	t.Parallel()
	ctx, cfg := t.Context(), quietConfig(t)
	e, err := Open(ctx, cfg)
	must(t, err)
	must(t, putRecord(ctx, e, "precious", `{"v":1}`))
	e.Close()
	replaceInDatabase(t, cfg, "precious", "prebious")
	e, err = Open(ctx, cfg)
	must(t, err)
	defer e.Close()
	if kv, err := e.store.Get(ctx, meta.Root+"precious"); string(kv.Value) != `{"v":1}` {
		t.Fatalf("%+v, %v", kv, err)
	}
}

func FuzzKeyAndValue(f *testing.F) {
	f.Add([]byte("\x0a\x01k\x10\x02\x2a\x02{}"))
	f.Fuzz(func(_ *testing.T, message []byte) { meta.Correct(keyAndValue(bytes.Clone(message))) })
}

func TestJudge(t *testing.T) {
	for _, c := range []struct {
		answers []uint32
		voters  int
		want    verdict
	}{
		{[]uint32{1}, 3, unanswered}, {[]uint32{1, 1}, 3, agreed}, {[]uint32{1, 2, 1}, 3, agreed},
		{[]uint32{1, 2}, 3, disputed}, {[]uint32{1, 2}, 2, disputed}, {[]uint32{1, 2, 3}, 3, disputed},
		{[]uint32{1, 2, 2}, 3, outvoted}, {[]uint32{1, 2, 2}, 4, disputed}, {[]uint32{2}, 1, outvoted},
	} {
		if got := judge(1, c.answers, c.voters); got != c.want {
			t.Errorf("%+v: %d", c, got)
		}
	}
}

// threeVoters is an etcd on loopback.
type threeVoters struct {
	t       *testing.T
	configs [3]Config
	members [3]*Server
}

func loopbackCertificates(t *testing.T) (certs.Files, *certs.Certificates) {
	authority, err := certs.NewAuthority("test")
	must(t, err)
	issuer, err := certs.ParseIssuer(authority)
	must(t, err)
	key, keyText, err := certs.NewKey()
	must(t, err)
	text, err := issuer.Issue(certs.Subject{Name: "member", Hosts: []string{"127.0.0.1"}, Key: key.Public(),
		URI: enroll.Identity{Role: enroll.RoleServer}.URI(), Expires: time.Now().Add(time.Hour)})
	must(t, err)
	own := filepath.Join(t.TempDir(), "own.pem")
	f := certs.Files{Cert: own, Key: own, CA: own + ".ca"}
	must(t, os.WriteFile(own, append(text, keyText...), 0o600))
	must(t, os.WriteFile(f.CA, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issuer.Certificate().Raw}), 0o600))
	c, err := f.OpenVerifying("the test", tls.VersionTLS13, func(tls.ConnectionState) error { return nil })
	must(t, err)
	return f, c
}

func newThreeVoters(t *testing.T) *threeVoters {
	ctx, c := t.Context(), &threeVoters{t: t}
	files, secure := loopbackCertificates(t)
	listen := func() net.Listener {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		t.Cleanup(func() { l.Close() })
		return l
	}
	for i := range c.configs {
		c.configs[i] = quietConfig(t)
		p := &Peers{Name: fmt.Sprint("member-", i), Files: files, TLS: secure, Client: listen(), Peer: listen()}
		p.Addr = enroll.Address(fmt.Sprint("127.0.0.1:", p.Peer.Addr().(*net.TCPAddr).Port-int(enroll.PortEtcdPeer)))
		if first := c.members[0]; i == 0 {
			e, err := Open(ctx, c.configs[i])
			must(t, err)
			must(t, e.store.MovePeer(ctx, e.Status().ID, PeerURL(p.Addr)))
			e.Close()
		} else {
			err := first.store.AddLearner(ctx, PeerURL(p.Addr))
			must(t, err)
			p.Members, err = first.store.Peers(ctx)
			must(t, err)
		}
		c.configs[i].Peers = p
		c.start(i)
		t.Cleanup(func() { c.stop(i) })
		c.until("a new member is trusted", c.members[i].Trusted)
		c.until("it votes", func() bool {
			st := c.members[i].Status()
			return st.Role != Learner || c.members[0].store.PromotePeer(ctx, st.ID) == nil
		})
	}
	return c
}

func (c *threeVoters) start(i int) {
	e, err := Start(c.configs[i])
	must(c.t, err)
	c.members[i] = e
}

func (c *threeVoters) stop(i int) {
	if c.members[i] != nil {
		c.members[i].Close()
		c.members[i] = nil
	}
}

func (c *threeVoters) until(what string, holds func() bool) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), daemon.StartTime)
	defer cancel()
	must(c.t, daemon.AwaitReady(ctx, func(context.Context) error {
		if !holds() {
			return block.Errorf(block.Unavailable, "waited in vain until %s", what)
		}
		return nil
	}))
}

// read asks the client port of one member.
func (c *threeVoters) read(ctx context.Context, i int) error {
	p := c.configs[i].Peers
	s, err := meta.OpenEtcd(ctx, meta.EtcdConfig{Endpoints: []string{"https://" + p.Client.Addr().String()},
		Creds: p.TLS.Creds()})
	if err == nil {
		err = s.Close()
	}
	return err
}

// TestADamagedMemberServesNobody checks D2: first beside one other voter, then beside both.
func TestADamagedMemberServesNobody(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), newThreeVoters(t)
	must(t, putRecord(ctx, c.members[1], "record", `{"size":3221225472}`))
	c.stop(2)
	c.stop(1)
	replaceInDatabase(t, c.configs[1], "3221225472", "1073741824")
	c.start(1)
	odd, served := c.members[1], make(chan error, 1)
	asking, giveUp := context.WithCancel(ctx)
	defer giveUp()
	go func() { served <- c.read(asking, 1) }()
	c.until("it is compared", func() bool { return odd.doubt.Load() != nil })
	if err := odd.Doubt(); !errors.Is(err, block.Corrupt) {
		t.Fatalf("one against one, the damaged member says %v", err)
	}
	must(t, c.read(ctx, 0))
	seed, err := odd.Copy(ctx)
	if must(t, err); len(seed.DropDamaged()) != 1 || len(seed.Keys) > 0 {
		t.Errorf("a rescue would begin with %q", seed.Keys)
	}
	c.start(2)
	c.until("it is outvoted", func() bool { return errors.Is(odd.Doubt(), ErrOutvoted) })
	c.until("the others are trusted", func() bool { return c.members[0].Trusted() && c.members[2].Trusted() })
	if giveUp(); <-served == nil {
		t.Fatal("the damaged member has served a client")
	}
}

// TestMovedMembersAreCompared: each takes the address of the next one, so etcd's list leads a member to itself.
func TestMovedMembersAreCompared(t *testing.T) {
	t.Parallel()
	c := newThreeVoters(t)
	must(t, putRecord(t.Context(), c.members[1], "record", `{"size":3221225472}`))
	at, moved := map[uint64]enroll.Address{}, [3]Peers{}
	for i := range moved {
		moved[i] = *c.configs[(i+1)%3].Peers
		moved[i].Name, moved[i].Members = c.configs[i].Peers.Name, nil
		at[c.members[i].Status().ID] = moved[i].Addr
	}
	for i := len(moved) - 1; i >= 0; i-- {
		c.stop(i)
	}
	replaceInDatabase(t, c.configs[1], "3221225472", "1073741824")
	for i := range moved {
		c.configs[i].Peers = &moved[i]
		c.start(i)
		must(t, c.members[i].Redirect(at))
	}
	c.until("it is outvoted", func() bool { return errors.Is(c.members[1].Doubt(), ErrOutvoted) })
	c.until("the others are trusted", func() bool { return c.members[0].Trusted() && c.members[2].Trusted() })
}

// TestBusyMembersDoNotDiffer compares while keys are written, deleted and compacted.
func TestBusyMembersDoNotDiffer(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), newThreeVoters(t)
	peers := &http.Client{Transport: &http.Transport{TLSClientConfig: c.configs[0].Peers.TLS.Config()}}
	defer peers.CloseIdleConnections()
	writer, written := c.members[0], make(chan error, 1)
	client := v3client.New(writer.etcd.Server)
	defer client.Close()
	go func() {
		var err error
		for i := 1; i < 300 && err == nil; i++ {
			if err = putRecord(ctx, writer, fmt.Sprint(i%7), `{"v":1}`); err == nil {
				_, err = client.Delete(ctx, fmt.Sprint(meta.Root, i%5))
			}
			if err == nil && i%60 == 0 {
				_, err = client.Compact(ctx, writer.etcd.Server.KV().Rev()-50)
			}
		}
		written <- err
	}()
	for i := 0; len(written) == 0; i++ {
		if got := c.members[i%3].compare(ctx, peers); len(got.others) > 0 {
			t.Errorf("a false alarm: %+v", got)
		}
	}
	must(t, <-written)
	c.until("they agree", func() bool { return writer.compare(ctx, peers).verdict == agreed })
}
