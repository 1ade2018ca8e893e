package locate

import (
	"cmp"
	"context"
	"errors"
	"os"
	"time"

	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/enroll"
)

// BySecret has the flags with which a client joins without an invitation.
type BySecret struct {
	Peers      []string
	SecretFile string
	// Name is what a node is called. The default is its host name.
	Name string
}

// JoinBySecret is Join with a join secret, and meant to run before each start of a client. It waits for the cluster
// until limit has passed, and then makes do with a valid profile, if the machine has one.
func (s Search) JoinBySecret(ctx context.Context, by BySecret, limit time.Duration,
	warn func(string)) (v Enrolled, _ error) {
	if len(by.Peers) == 0 || by.SecretFile == "" {
		return v, block.Errorf(block.Invalid, "give the TOKEN that `firn invite` has printed, or --peers and --secret-file")
	}
	peers, malformed := bootstrap.ParsePeers(by.Peers)
	secret, err := bootstrap.ReadSecret(by.SecretFile)
	if err := cmp.Or(malformed, err); err != nil {
		return v, err
	}
	if by.Name == "" {
		by.Name, _ = os.Hostname() // the server refuses an empty name
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(limit, client.DefaultTimeout))
	defer cancel()
	held, had := s.validProfile()
	named := held != nil && held.Certificate().Subject.CommonName == by.Name
	err = bootstrap.Retry(ctx, func(why error) { warn("waiting for the cluster: " + why.Error()) }, func() (err error) {
		if v = had; !named || held.Refresh(ctx) != nil { // at a new address, the secret would not give it its name
			v, err = s.joinAny(ctx, peers, secret, by.Name)
			return err
		}
		return held.CheckRevoked(ctx)
	})
	if held != nil && errors.Is(err, block.Unavailable) {
		warn("the profile stays as it is: " + err.Error())
		return had, nil
	}
	return v, err
}

// validProfile returns the client's profile, or nil if it is missing, damaged or expired.
func (s Search) validProfile() (*enroll.Holder, Enrolled) {
	if dir := s.Enrolment(); dir != "" {
		if h, err := enroll.Hold(dir); err == nil && time.Now().Before(h.Certificate().NotAfter) {
			who, err := enroll.IdentityOf(h.Certificate())
			if p := h.Profile(); err == nil && p.Self == "" {
				return h, Enrolled{p.Cluster.String(), who.Role, dir, len(p.Roster.Servers)}
			}
		}
	}
	return nil, Enrolled{}
}

func (s Search) joinAny(ctx context.Context, peers bootstrap.Peers, secret *bootstrap.Secret,
	name string) (v Enrolled, _ error) {
	addrs, unknown := peers.Resolve(ctx, "")
	all, silent := secret.Survey(ctx, addrs)
	tokens, err := secret.Tokens(all, name)
	if len(tokens) == 0 {
		return v, cmp.Or(err, unknown, silent,
			error(block.Errorf(block.Unavailable, "the servers have not formed a cluster yet: their logs say what they wait for")))
	}
	if tokens[0].Role == enroll.RoleServer {
		return v, block.Errorf(block.Invalid,
			"that is the join secret of the servers: give a client the file controller or node of their --join-secrets")
	}
	if held, _ := s.validProfile(); held != nil && !tokens[0].Matches(held.Dir()) {
		return v, block.Errorf(block.Exists,
			"the profile in %s is of another cluster than the server at %s: start the servers with their former data, or if that cluster is gone for good, empty the profile's folder on this machine",
			held.Dir(), tokens[0].Addr)
	}
	err = bootstrap.UseAny(tokens, func(t enroll.Token) (err error) { v, err = s.Join(ctx, t); return err })
	return v, err
}
