package doctor

import (
	"context"
	"fmt"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/control"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/units"
)

// problems converts the problems that `firn health` reports to findings.
func problems(all []*api.Problem) (out []Finding) {
	for _, p := range all {
		f := Finding{State: Warn, What: p.What, Remedy: p.Remedy}
		if p.Severity == api.SeverityError {
			f.State = Fail
		}
		out = append(out, f)
	}
	return out
}

func checkEtcd(ctx context.Context, p *checkSubject) []Finding {
	if p.Etcd.Endpoints == "" {
		return nil // `firn up` embeds its etcd, and checkGateway asks a running gateway
	}
	ctx, cancel := context.WithTimeout(ctx, etcdTime)
	defer cancel()
	store, err := p.Etcd.Dial(ctx)
	if err != nil {
		return []Finding{{State: Fail, What: err.Error(),
			Remedy: "start it, or correct --etcd: `etcdctl --endpoints " + p.Etcd.Endpoints + " endpoint status`"}}
	}
	defer store.Close()
	usage := control.NewEtcdUsage(store.Usage, clock.System{})
	out := problems(usage.Problems())
	u, err := usage.Latest()
	if err != nil {
		return []Finding{{State: Fail, What: err.Error(), Remedy: "look at the logs of its members"}}
	}
	if len(out) == 0 {
		out = []Finding{{State: OK, What: fmt.Sprintf("etcd %s answers, and holds %s",
			u.Version, units.FormatSize(u.Bytes))}}
	}
	return out
}

const (
	// etcdTime is how long etcd may take to answer.
	etcdTime = 4 * time.Second
	// peerTime is how long a gateway may take to report its own health, clock and version.
	peerTime = time.Second
)

// checkGateway asks a gateway for the health of the cluster, and each gateway for its clock and its
// version. It leaves out gateways that this machine cannot reach.
func checkGateway(ctx context.Context, p *checkSubject) []Finding {
	s, err := p.status(ctx)
	switch {
	case err != nil && block.KindOf(err) == block.Invalid: // no gateway was asked: a certificate or an address is wrong
		return []Finding{{State: Fail, What: err.Error()}}
	case err != nil && p.Named:
		return []Finding{{State: Fail, What: err.Error(), Remedy: "on that machine: systemctl status firn-gateway"}}
	case err != nil && p.Chosen:
		return []Finding{{State: Warn, What: err.Error(), Remedy: "sudo systemctl start firn-gateway"}}
	case err != nil && p.Belongs:
		return []Finding{{State: Warn, What: "the cluster is not checked: " + err.Error(),
			Remedy: "on one of its servers: sudo firn doctor"}}
	case err != nil:
		return []Finding{{State: OK, What: "no gateway answers at " + p.API +
			": the cluster is not checked; --api names another address"}}
	}
	p.meet(ctx, s.Gateway, "", s.Version)
	for _, g := range s.Gateways {
		if g.Id != s.Gateway {
			p.meet(ctx, g.Id, g.ApiAddr, "")
		}
	}
	out := problems(s.Problems)
	if len(out) == 0 {
		out = []Finding{{State: OK, What: fmt.Sprintf("gateway %s answers, and the cluster is healthy", s.Gateway)}}
	}
	return out
}

// meet asks a gateway for its clock and its version.
func (p *checkSubject) meet(ctx context.Context, name, addr, version string) {
	ctx, cancel := context.WithTimeout(ctx, peerTime)
	defer cancel()
	asked := p.now()
	h, err := p.health(ctx, addr)
	if err != nil || h.ClockMs == 0 { // an older build
		if version != "" {
			p.peers = append(p.peers, gatewayPeer{name: name, version: version, within: -1})
		}
		return
	}
	half := p.now().Sub(asked) / 2
	p.peers = append(p.peers, gatewayPeer{name, h.Version, time.UnixMilli(h.ClockMs).Sub(asked.Add(half)),
		half + time.Millisecond})
}

const (
	// wrongClock is the clock skew that shows that one of two clocks is not synchronized.
	wrongClock = time.Second
	// deadClock is the clock skew at which S3 servers refuse all requests.
	deadClock = 15 * time.Minute
)

const setClock = "sudo timedatectl set-ntp true"

func checkClock(_ context.Context, p *checkSubject) (out []Finding) {
	if kept, err := p.synchronized(); err == nil && !kept {
		out = append(out, Finding{State: Warn,
			What:   "nothing keeps this machine's clock right: certificates, and the age of cold data, depend on it",
			Remedy: setClock + "   # or install chrony"})
	}
	var near []string
	for _, g := range p.peers {
		off, way := g.ahead, "ahead of"
		if off < 0 {
			off, way = -off, "behind"
		}
		text := fmt.Sprintf("the clock of gateway %s is %v %s this machine's", g.name, off.Round(time.Millisecond), way)
		switch {
		case g.within < 0:
		case off-g.within >= deadClock:
			out = append(out, Finding{State: Fail,
				What:   text + ": S3 servers refuse one of them, and new certificates may not be valid yet",
				Remedy: setClock + "   # on both machines"})
		case off-g.within >= wrongClock:
			out = append(out, Finding{State: Warn, What: text, Remedy: setClock + "   # on both machines"})
		default:
			near = append(near, g.name)
		}
	}
	if len(near) > 0 {
		out = append(out, Finding{State: OK, What: "the clock agrees with gateway " + strings.Join(near, ", ")})
	}
	if len(out) == 0 {
		out = []Finding{{State: OK, What: "no sign of a wrong clock"}}
	}
	return out
}

func checkVersions(_ context.Context, p *checkSubject) (out []Finding) {
	for _, g := range p.peers {
		if g.version != p.Version {
			out = append(out, Finding{State: Warn,
				What:   fmt.Sprintf("gateway %s runs firn %s, and this is %s", g.name, g.version, p.Version),
				Remedy: "install the same build on all machines; see docs/reference/upgrades.md"})
		}
	}
	if out == nil {
		out = []Finding{{State: OK, What: "firn " + p.Version}}
	}
	return out
}
