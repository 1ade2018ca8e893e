package nfs

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/remote"
)

const (
	// announceEvery is how often a server reports to the cluster, and learns of snapshots and revocations.
	announceEvery = 2 * time.Second
	// announceTime bounds one report.
	announceTime = 5 * time.Second
	// leaveTries is how many gateways a server tries to tell that it has stopped.
	leaveTries = 3
)

// announcer reports a server to the cluster, and learns the other servers, the snapshots and the access rules
// from the answer. Without the admin API, a server goes on with its last rules: only health checks, discovery and
// .snapshots are missing.
type announcer struct {
	log   *slog.Logger
	proxy *serverProxy
	api   remote.Cluster
	// addr is where hosts reach this server.
	addr string
	// responses holds the cluster's latest answer, until the goroutine that maintains .snapshots receives it.
	responses chan *api.ReportFileServerResponse

	// volume is the name of the volume. held is the volume's id while this server serves it. Reports use the id if
	// it is set, since the volume may be renamed meanwhile.
	volume, held string
	// apis lists the gateways to report to, starting with the one that answered most recently. "" stands for
	// --api.
	apis []string
	// received and sent are the front's counters at the time of the last report.
	received, sent int64
	at             time.Time
}

// firstAPIs returns the admin API addresses to try until a gateway has answered. The first is always --api.
// gateways holds the gateways' NBD addresses. If --api is on one of those hosts, the other hosts probably serve
// the API on the same port, so they are added.
func firstAPIs(rpc string, gateways []string) []string {
	out, among := []string{""}, false
	host, port, err := net.SplitHostPort(rpc)
	if err != nil { // a list, whose client tries all of it; an invalid address fails when it is first used
		return out
	}
	for _, g := range gateways {
		if other, _, err := net.SplitHostPort(g); other == host {
			among = true
		} else if err == nil && other != "unix" {
			out = append(out, net.JoinHostPort(other, port))
		}
	}
	if !among {
		return out[:1]
	}
	return out
}

// run reports until ctx ends.
func (a *announcer) run(ctx context.Context) {
	a.at = time.Now()
	for failures, ok := 0, true; ok; ok = pause(ctx, announceEvery) {
		err := a.report(ctx, a.state())
		if err == nil {
			failures = 0
		} else if failures++; failures == len(a.apis) && ctx.Err() == nil {
			a.log.Warn("cannot report this file server to the cluster", "volume", a.volume, "err", err)
		}
	}
}

// leave reports that the server was stopped on purpose. run must have returned.
func (a *announcer) leave(ctx context.Context) {
	s := a.state()
	var err error
	for range min(len(a.apis), leaveTries) {
		if err = a.report(ctx, &api.FileServer{Addr: s.Addr, Host: s.Host, Role: api.FilesStopped}); err == nil {
			return
		}
	}
	// The cluster now considers the server lost, and `firn health` warns about it.
	a.log.Warn("cannot report this file server to the cluster", "volume", a.volume, "err", err)
}

func (a *announcer) state() *api.FileServer {
	r, run := a.proxy.now(true)
	a.held = r.ID
	s := &api.FileServer{Addr: a.addr, Host: r.Host, Role: r.Role, Problem: r.Problem, Tenure: r.AttachEpoch,
		SizeBytes: r.SizeBytes, FreeBytes: r.FreeBytes, Hosts: uint32(len(r.Hosts))}
	received, sent, seconds := a.proxy.received.Load(), a.proxy.sent.Load(), max(1, time.Since(a.at).Seconds())
	if run != nil {
		s.OpenFiles = uint32(run.openFiles())
		s.ReceivedRate, s.SentRate = int64(float64(received-a.received)/seconds), int64(float64(sent-a.sent)/seconds)
	}
	a.received, a.sent, a.at = received, sent, time.Now()
	return s
}

// report sends the server's state to one gateway. After a failure, the next call tries another gateway.
// It outlasts ctx, because a gateway could store an abandoned report after the one from leave.
func (a *announcer) report(ctx context.Context, s *api.FileServer) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), announceTime)
	defer cancel()
	var answer *api.ReportFileServerResponse
	events, reported := a.proxy.gate.pending()
	err := a.api.CallAt(a.apis[0], func(rpc *client.Client) (err error) {
		answer, err = rpc.Files.ReportFileServer(ctx,
			&api.ReportFileServerRequest{Volume: cmp.Or(a.held, a.volume), Server: s, Events: events})
		return err
	})
	if status.Code(err) == codes.PermissionDenied {
		a.proxy.gate.shut()
	}
	if err != nil {
		a.apis = append(a.apis[1:], a.apis[0])
		return err
	}
	reported()
	a.proxy.gate.learn(answer.Rules)
	good := a.apis[0]
	others := slices.DeleteFunc(append(answer.ApiAddrs, ""), func(addr string) bool { return addr == good })
	a.apis = append([]string{good}, others...)
	a.proxy.update(func(r *serverReport) { r.Peers = addrsOf(answer.FileSystem) })
	select {
	case <-a.responses:
	default:
	}
	a.responses <- answer
	return nil
}

// addrsOf returns the addresses of all servers that a file system has had lately.
func addrsOf(f *api.FileSystem) (out []string) {
	for _, s := range f.GetServers() {
		if !slices.Contains(out, s.Addr) {
			out = append(out, s.Addr)
		}
	}
	return out
}
