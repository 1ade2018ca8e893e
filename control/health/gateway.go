package health

import (
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/targets"
)

// Gateway is what only a gateway knows about itself.
type Gateway struct {
	ID    string
	NBD   Connections
	ISCSI targets.Initiators
	// CacheTrouble is the reason why it runs without its SSD cache, or nil.
	CacheTrouble error
	// SharedAuthority says that the cluster accepts the certificates of NBD clients.
	SharedAuthority bool
	// PlainEtcd lists the members of etcd beyond loopback that have no TLS.
	PlainEtcd []string
}

// Connections counts connections to volumes. Max is how many one host may have.
type Connections struct{ Used, Max int }

// CheckGateway returns the problems of a gateway's clients, cache and settings.
func CheckGateway(g Gateway) []*api.Problem {
	out := clientProblems(g.ID, g.NBD, g.ISCSI)
	if g.CacheTrouble != nil {
		out = append(out, &api.Problem{Code: api.ProblemCacheFailed, Severity: api.SeverityWarning,
			What:   fmt.Sprintf("gateway %s runs without its SSD cache, so reads are slower: %v", g.ID, g.CacheTrouble),
			Remedy: "repair the SSD or its folder, then restart the gateway"})
	}
	return append(out, exposures(g)...)
}

// clientProblems returns the problems that a gateway's frontends have with their clients: limits
// that are nearly reached, and initiators that keep replacing each other's sessions.
func clientProblems(gateway string, n Connections, i targets.Initiators) (out []*api.Problem) {
	warn := func(code, remedy, what string, args ...any) {
		out = append(out, &api.Problem{Code: code, Severity: api.SeverityWarning, What: fmt.Sprintf(what, args...),
			Remedy: remedy})
	}
	scarce := func(used, limit int) bool { return used > 0 && used*10 >= limit*9 }
	if scarce(n.Used, n.Max) {
		warn(api.ProblemNBDConnectionsScarce,
			"disconnect clients, or start the gateway with a higher --nbd-connections",
			"gateway %s has %d NBD connections to volumes, of %d that one host may have; the next may be refused",
			gateway, n.Used, n.Max)
	}
	if scarce(i.Sessions, i.MaxSessions) {
		warn(api.ProblemISCSISessionsScarce,
			"log initiators out, or start the gateway with a higher --iscsi-sessions",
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
		warn(api.ProblemISCSIInitiatorShared,
			"give each machine an initiator name of its own, with open-iscsi in /etc/iscsi/initiatorname.iscsi, and log in again",
			"several machines seem to have the initiator name %s: they end each other's sessions with %s at gateway %s, and may all write; they connect from %s",
			r.Initiator, where, gateway, strings.Join(hosts, ", "))
	}
	return out
}

// exposures reports settings of a gateway that give strangers the whole cluster.
func exposures(g Gateway) (out []*api.Problem) {
	if g.SharedAuthority {
		out = append(out, &api.Problem{Code: api.ProblemTLSAuthorityShared, Severity: api.SeverityWarning,
			What: fmt.Sprintf("gateway %s has one authority for --tls-ca and --nbd-tls-ca: every NBD client is an administrator of the cluster, whatever --nbd-allow says",
				g.ID),
			Remedy: "sign the certificates of NBD clients with an authority of their own, which --tls-ca has not signed, and give it as --nbd-tls-ca"})
	}
	if len(g.PlainEtcd) > 0 { // without the gateway's name, so that all gateways together cause one warning
		out = append(out, &api.Problem{Code: api.ProblemEtcdWithoutTLS, Severity: api.SeverityWarning,
			What: fmt.Sprintf("etcd at %s has no TLS: whoever reaches it can read CHAP secrets, and open or delete every volume",
				strings.Join(g.PlainEtcd, ", ")),
			Remedy: "let etcd require client certificates, and use https:// in --etcd, with --etcd-cacert, --etcd-cert and --etcd-key"})
	}
	return out
}

// gatewayProblems reports a problem if this gateway (self) is not registered, or if gateways cannot reach
// each other because they are registered at the same address. For example, gateways on several machines are
// all registered with a loopback address if none of them was given an address to advertise.
func gatewayProblems(self string, gateways []*api.Gateway) (out []*api.Problem) {
	if !slices.ContainsFunc(gateways, func(g *api.Gateway) bool { return g.Id == self }) {
		out = append(out, &api.Problem{Code: api.ProblemGatewayWithoutLease, Severity: api.SeverityError,
			What:   fmt.Sprintf("gateway %s has no lease from etcd: no volume can be opened here", self),
			Remedy: "it registers again within seconds; if not, check its log and its connection to etcd"})
	}
	at := map[string]string{}
	for _, g := range gateways {
		if other, taken := at[g.ApiAddr]; taken {
			out = append(out, &api.Problem{Code: api.ProblemGatewayAddressShared, Severity: api.SeverityError,
				What: fmt.Sprintf("gateways %s and %s are both registered at %s: volumes and iSCSI reservations cannot move between them",
					other, g.Id, g.ApiAddr),
				Remedy: "start each with an --api or --advertise of its own that the others can reach"})
		}
		at[g.ApiAddr] = g.Id
	}
	return out
}

// stoppedGateways reports the known gateways without a lease, except for this one (self).
func stoppedGateways(self string, known []meta.GatewayMeta, live []*api.Gateway) (out []*api.Problem) {
	for _, k := range known {
		if k.ID != self && !slices.ContainsFunc(live, func(g *api.Gateway) bool { return g.Id == k.ID }) {
			out = append(out, &api.Problem{Code: api.ProblemGatewayDown, Severity: api.SeverityWarning,
				What: fmt.Sprintf("gateway %s at %s is down, or does not reach etcd: clients that know no other one may wait",
					k.ID, k.Addr),
				Remedy: fmt.Sprintf("start it again; if it is gone for good, forget it with `firn gateway rm %s`", k.ID)})
		}
	}
	return out
}
