package server

import (
	"context"
	"path/filepath"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/server/member"
)

// atPeers says where the etcd is that a server waits for, while it has no cluster.
const atPeers = "the servers of --peers"

var errPeersAlone = block.Errorf(block.Invalid,
	"--peers and --join-secrets must be given together; only a member of a cluster may have --peers alone")

// formation checks --peers and the flags that go with it, and reads the secrets.
func (u *UpConfig) formation() (f member.Formation, err error) {
	switch {
	case len(u.Peers) == 0 && u.JoinSecrets == "":
		return f, nil
	case len(u.Peers) == 0, u.JoinSecrets == "" && daemon.Missing(filepath.Join(u.Data, enroll.MemberDir)):
		return f, errPeersAlone
	case u.JoinSecrets == "": // a member looks there for servers that have moved
		f.Peers, err = bootstrap.ParsePeers(u.Peers)
		return f, err
	case u.InitialServers < 1 || u.InitialServers > enroll.MaxServers:
		return f, block.Errorf(block.Invalid, "--initial-servers %d: use 1 to %d", u.InitialServers, enroll.MaxServers)
	case u.Join != "" || u.Wire || u.Adopt != "":
		return f, block.Errorf(block.Invalid, "--peers does not go with --join, --wire or --adopt: leave one out")
	case len(u.Volumes) > 0:
		return f, block.Errorf(block.Invalid,
			"with --peers, a --volume would get one replica: run `firn volume create` once the servers have joined")
	}
	f.Servers = u.InitialServers
	if f.Peers, err = bootstrap.ParsePeers(u.Peers); err == nil {
		f.Secrets, err = bootstrap.ReadSecrets(u.JoinSecrets)
	}
	return f, err
}

// form waits until a new server has joined the cluster of its --peers, or is elected to found it.
func (s *upServer) form(ctx context.Context) error {
	if len(s.cfg.Peers) == 0 || s.member.Joined() || s.member.Elected() {
		return nil
	}
	if s.cfg.JoinSecrets == "" {
		return errPeersAlone
	}
	if !daemon.Missing(filepath.Join(s.cfg.Data, upName)) {
		return block.Errorf(block.Denied,
			"%s belongs to a single server, and was not changed: give --peers an empty --data, or to let the others join this server, start it once without --peers and run `firn invite`",
			textfmt.QuotePath(s.cfg.Data))
	}
	defer s.listeners.serveStandIn(s.gatewayID(), atPeers, clientsMeanwhile, nil)()
	return s.process.Progress.Waiting(ctx, "forming the cluster", func(ctx context.Context) error {
		return s.member.Form(ctx, func(why error) { s.listeners.page.WaitsFor("%v", why) })
	})
}
