package member

import (
	"crypto/rand"
	"fmt"
	random "math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/enroll"
)

// TestOneFounder interleaves the single questions of five servers, to which DNS shows any three or more at first.
func TestOneFounder(t *testing.T) {
	addrs := []enroll.Address{"a", "b", "c", "d", "e"}
	for seed := range uint64(2000) {
		dice := random.New(random.NewPCG(seed, 0))
		votes, unasked := map[enroll.Address]enroll.Address{}, map[enroll.Address][]enroll.Address{}
		answers := map[enroll.Address][]bootstrap.Status{}
		var elected []enroll.Address
		for step := range 1000 {
			self := addrs[dice.IntN(len(addrs))]
			switch todo := unasked[self]; {
			case slices.Contains(elected, self):
			case len(todo) == 0 || slices.Contains(elected, todo[0]): // a founder is silent
				answers[self], unasked[self] = nil, slices.DeleteFunc(slices.Clone(addrs), func(a enroll.Address) bool {
					return step < 500 && a != self && a != votes[self] && dice.IntN(2) == 0
				})
			default:
				answers[self] = append(answers[self], bootstrap.Status{Addr: todo[0], Founder: votes[todo[0]]})
				if unasked[self] = todo[1:]; len(todo) == 1 {
					var undecided error
					if votes[self], undecided = vote(self, votes[self], answers[self], 3); undecided == nil {
						elected = append(elected, self)
					}
				}
			}
		}
		if len(elected) != 1 {
			t.Fatalf("seed %d: elected %v, with the votes %v", seed, elected, votes)
		}
	}
}

func newSecrets(t *testing.T) bootstrap.Secrets {
	dir := t.TempDir()
	for _, name := range []string{"server", "controller", "node"} {
		must(0, os.WriteFile(filepath.Join(dir, name), []byte(rand.Text()+rand.Text()), 0o600))
	}
	return must(bootstrap.ReadSecrets(dir))
}

func TestWhatJoinSecretsOpen(t *testing.T) {
	t.Parallel()
	secrets, ctx := newSecrets(t), t.Context()
	m, forming := startWith(t, Formation{Secrets: secrets}), startWith(t, Formation{Secrets: secrets, Servers: 3})
	invited := must(m.invite(ctx, invitee{role: enroll.RoleServer}, ""))
	must(0, forming.found(ctx, ""))
	token := func(at *Member, kind bootstrap.Kind, name string) enroll.Token {
		return must(secrets[kind].Tokens(must(secrets[kind].Survey(ctx, []enroll.Address{at.Self().Addr})), name))[0]
	}
	join := func(at *Member, kind bootstrap.Kind, name string) error {
		_, err := enroll.Join(ctx, t.TempDir(), token(at, kind, name))
		return err
	}
	refused := func(want string, err error) {
		t.Helper()
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	refused("still forming", join(forming, bootstrap.Controller, ""))
	refused("needs a join secret", invited.Call(ctx, bootstrap.PathStatus, struct{}{}, new(bootstrap.Status)))
	both, node := []enroll.Address{m.Self().Addr, forming.Self().Addr}, secrets[bootstrap.Node]
	_, err := node.Tokens(must(node.Survey(ctx, both)), "")
	refused("different clusters", err)
	_, err = newSecrets(t)[bootstrap.Server].Survey(ctx, both)
	refused("does not know this join secret", err)

	q := joinRequest{Claim: "c", Addr: must(enroll.ParseAddress(ownLoopback()))}
	for _, kind := range []bootstrap.Kind{bootstrap.Controller, bootstrap.Node} {
		for path, want := range map[string]string{pathJoin: "for a client", pathCheck: "for a client",
			pathHello: "needs a certificate", enroll.PathRefresh: "needs a certificate"} {
			refused(want, token(m, kind, "").Call(ctx, path, q, new(admission)))
		}
	}

	must(0, m.cfg.Access.Grant(ctx, authz.Grant{Who: "alice", Role: authz.Admin, Pattern: authz.All}))
	for name, want := range map[string]string{"alice": "token or grants", "csi-controller": "reserved",
		"server-1": "reserved", "user:root": "reserved", "anonymous": "reserved", "": "reserved"} {
		refused(want, join(m, bootstrap.Node, name))
	}
	for kind, name := range map[bootstrap.Kind]string{bootstrap.Node: "worker", bootstrap.Controller: "csi-controller"} {
		must(0, join(m, kind, "worker"))
		must(0, join(m, kind, "worker")) // it has lost its profile
		must(0, m.cfg.Access.Put(ctx, meta.RevokedEntry(name)))
		refused("revoked", join(m, kind, "worker"))
	}
}
