package control

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/nbd"
)

// clientsAskTime bounds a request to another gateway about its clients.
const clientsAskTime = time.Second

// clientProblems returns the problems that a gateway's frontends have with their clients: limits
// that are nearly reached, and initiators that keep replacing each other's sessions.
func clientProblems(gateway string, n nbd.Stats, i targets.Initiators) (out []*api.Problem) {
	warn := func(remedy, what string, args ...any) {
		out = append(out, &api.Problem{Severity: api.SeverityWarning, What: fmt.Sprintf(what, args...),
			Remedy: remedy})
	}
	scarce := func(used, limit int) bool { return used > 0 && used*10 >= limit*9 }
	if scarce(n.Entered, n.MaxConnections) {
		warn("disconnect clients, or start the gateway with a higher --nbd-connections",
			"gateway %s has %d NBD connections to volumes, of %d that one host may have; the next may be refused",
			gateway, n.Entered, n.MaxConnections)
	}
	if scarce(i.Sessions, i.MaxSessions) {
		warn("log initiators out, or start the gateway with a higher --iscsi-sessions",
			"gateway %s has %d iSCSI sessions of at most %d; the next may be refused", gateway, i.Sessions,
			i.MaxSessions)
	}
	// A machine may use many targets, so print one line per initiator.
	for rivals := i.Rivals; len(rivals) > 0; {
		r := rivals[0]
		more := slices.IndexFunc(rivals, func(other targets.Rivals) bool { return other.Initiator != r.Initiator })
		if more < 0 {
			more = len(rivals)
		}
		where := "target " + r.Target
		if more > 1 {
			where += fmt.Sprintf(" and %d more", more-1)
		}
		rivals = rivals[more:]
		var hosts []string
		for _, host := range r.Hosts {
			hosts = append(hosts, host.String())
		}
		warn("give each machine an initiator name of its own, with open-iscsi in /etc/iscsi/initiatorname.iscsi, and log in again",
			"several machines seem to have the initiator name %s: they end each other's sessions with %s at gateway %s, and may all write; they connect from %s",
			r.Initiator, where, gateway, strings.Join(hosts, ", "))
	}
	return out
}

// reply is what one gateway answered.
type reply[T any] struct {
	gateway string
	value   T
	err     error
}

// askOthers calls ask concurrently for all gateways but this one. limit is the timeout of each call.
func askOthers[T any](ctx context.Context, s *Server, gateways []meta.GatewayMeta, limit time.Duration,
	ask func(context.Context, grpc.ClientConnInterface) (T, error)) []reply[T] {
	others := slices.DeleteFunc(slices.Clone(gateways), func(g meta.GatewayMeta) bool { return g.ID == s.id })
	return together(others, func(g meta.GatewayMeta) reply[T] {
		a := reply[T]{gateway: g.ID}
		a.err = peers.AskGateway(ctx, limit, s.creds, g,
			func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
				a.value, err = ask(ctx, conn)
				return err
			})
		return a
	})
}

// clientsElsewhere returns the clientProblems of the other gateways. It ignores gateways that do
// not answer, since that is not a problem of their clients.
func (s *Server) clientsElsewhere(ctx context.Context, gateways []meta.GatewayMeta) (out []*api.Problem) {
	for _, a := range askOthers(ctx, s, gateways, clientsAskTime,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*api.HealthResponse, error) {
			return api.NewAdminClient(conn).Health(ctx, &api.HealthRequest{OwnClients: true})
		}) {
		out = append(out, a.value.GetProblems()...)
	}
	return out
}

// addProblems appends the problems that are not in the list yet. Duplicates occur because gateways
// of an older version return all problems that they know.
func addProblems(to, more []*api.Problem) []*api.Problem {
	for _, p := range more {
		if !slices.ContainsFunc(to, func(q *api.Problem) bool { return q.What == p.What }) {
			to = append(to, p)
		}
	}
	return to
}
