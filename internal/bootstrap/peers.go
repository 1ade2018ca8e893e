package bootstrap

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

const (
	// PathStatus returns a Status. It needs a join secret.
	PathStatus = "/v1/status"
	// askTime limits the look-up of a name, and a call of PathStatus.
	askTime = 2 * enroll.DialTime
	// maxAddresses bounds those that are asked at once. A server may have one of each family.
	maxAddresses = 2 * enroll.MaxServers
	// retryEvery is the pause between two attempts, and remindEvery that between two reports of why they fail.
	retryEvery  = 500 * time.Millisecond
	remindEvery = 10 * time.Second
)

// Peers are addresses of servers, or names with any number of addresses.
type Peers []enroll.Address

// ParsePeers parses the values of --peers.
func ParsePeers(texts []string) (out Peers, _ error) {
	for _, text := range texts {
		addr, err := enroll.ParseAddress(strings.TrimSpace(text))
		if err != nil {
			return nil, block.Errorf(block.Invalid,
				"--peers %.80q: give addresses or names of servers, such as 10.0.0.1,10.0.0.2:7440 or firn.example.com", text)
		}
		out = append(out, addr)
	}
	return out, nil
}

// Resolve returns the peers' addresses, and an error if some are unknown. Names yield only addresses of the same
// family as like, if that is an IP address.
func (p Peers) Resolve(ctx context.Context, like enroll.Address) (out []enroll.Address, failure error) {
	ctx, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	family := "ip"
	if ip, err := netip.ParseAddr(like.Host()); err == nil {
		family = map[bool]string{true: "ip4", false: "ip6"}[ip.Is4()]
	}
	for _, peer := range p {
		host, port, _ := net.SplitHostPort(string(peer))
		if net.ParseIP(host) != nil {
			out = append(out, peer)
			continue
		}
		ips, err := net.DefaultResolver.LookupNetIP(ctx, family, host)
		if err != nil {
			failure = block.Errorf(block.Unavailable, "%s has no address (%v): start the servers, or check --peers and DNS",
				host, err)
		}
		for _, ip := range ips {
			out = append(out, enroll.Address(net.JoinHostPort(ip.Unmap().String(), port)))
		}
	}
	if len(out) > maxAddresses {
		return nil, block.Errorf(block.Invalid, "--peers has %d addresses, and a cluster at most %d servers: name only those",
			len(out), enroll.MaxServers)
	}
	return out, failure
}

// Status is what a server tells the holder of a join secret.
type Status struct {
	Addr enroll.Address `json:"addr"`
	// Kind is that of the caller's secret.
	Kind Kind `json:"kind"`
	// Authority is the certificate (DER) of the servers' authority. Only a member of a cluster has one.
	Authority []byte `json:"authority,omitempty"`
	// Founder is the server that an empty one has voted for (M6).
	Founder enroll.Address `json:"founder,omitzero"`
}

// Survey asks all addresses at once. It returns each server that answers once, ordered by address, and an error if any
// does not.
func (s *Secret) Survey(ctx context.Context, addrs []enroll.Address) ([]Status, error) {
	ctx, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	caller := enroll.NewCaller(s.tls)
	defer caller.Close()
	addrs = slices.Compact(slices.Sorted(slices.Values(addrs)))
	all, errs := make([]Status, len(addrs)), make([]error, len(addrs))
	var calls sync.WaitGroup
	for i, addr := range addrs {
		calls.Go(func() {
			var answer Status
			if errs[i] = caller.Call(ctx, addr, PathStatus, struct{}{}, &answer); errs[i] == nil {
				all[i] = answer
			}
		})
	}
	calls.Wait()
	all = slices.DeleteFunc(all, func(a Status) bool { return a.Addr == "" })
	slices.SortFunc(all, func(a, b Status) int { return cmp.Compare(a.Addr, b.Addr) })
	all = slices.CompactFunc(all, func(a, b Status) bool { return a.Addr == b.Addr })
	if i := slices.IndexFunc(errs, func(err error) bool { return errors.Is(err, errOtherSecret) }); i >= 0 {
		return all, block.Errorf(block.Unavailable, // it may be about to restart with a new secret
			"the server at %s does not know this join secret: give both the same one, and restart that server if its --join-secrets have changed",
			addrs[i])
	}
	return all, cmp.Or(errs...)
}

// Tokens returns a token for each member of a cluster among all. name is what a node wants to be called.
func (s *Secret) Tokens(all []Status, name string) (out []enroll.Token, _ error) {
	for _, a := range all {
		if len(a.Authority) == 0 {
			continue
		}
		authority, err := x509.ParseCertificate(a.Authority)
		if err != nil {
			return nil, block.Wrap(block.Corrupt, err, "the authority of the server at %s", a.Addr)
		}
		if len(out) > 0 && !out[0].Of(authority) {
			return nil, block.Errorf(block.Exists,
				"the servers at %s and %s belong to different clusters: stop those of the wrong one, or take them out of --peers",
				out[0].Addr, a.Addr)
		}
		out = append(out, enroll.ProvenToken(a.Kind.Role(), a.Addr, authority, s.tls(), name))
	}
	return out, nil
}

// UseAny calls join with one token after another, while it fails with kind Unavailable.
func UseAny(tokens []enroll.Token, join func(enroll.Token) error) (err error) {
	for _, t := range tokens {
		if err = join(t); !errors.Is(err, block.Unavailable) {
			break
		}
	}
	return err
}

// Retry repeats try while it fails with kind Unavailable, and now and then tells why. When ctx ends, it returns the
// last reason.
func Retry(ctx context.Context, tell func(error), try func() error) (why error) {
	for told := time.Now(); ; {
		err := try()
		if err != nil && ctx.Err() != nil {
			return cmp.Or(why, err)
		} else if !errors.Is(err, block.Unavailable) {
			return err
		}
		if why = err; time.Since(told) >= remindEvery {
			told = time.Now()
			tell(why)
		}
		select {
		case <-time.After(retryEvery):
		case <-ctx.Done():
			return why
		}
	}
}
