package grants

import (
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

var root = authz.Principal{Names: []string{"user:root"}, Builtin: authz.Admin}

const adminRights = "see manage monitor administer"

func (w world) gateway() *Keeper {
	k, _ := w.start(w.mem.Client(), w.TempDir())
	return k
}

func (w world) link(k *Keeper, maker authz.Principal, limit authz.Role) string {
	w.Helper()
	secret, _, err := k.Sessions().Link(w.Context(), maker, limit, 3600)
	w.ok(err)
	return secret
}

func (w world) signIn(k *Keeper, proof string) string {
	w.Helper()
	secret, err := k.Sessions().SignIn(w.Context(), proof, "")
	w.ok(err)
	return secret
}

func (w world) cannotSignIn(k *Keeper, proof string) {
	w.Helper()
	if secret, err := k.Sessions().SignIn(w.Context(), proof, ""); !errors.Is(err, block.Denied) || secret != "" {
		w.Fatal("signing in:", err)
	}
}

// may checks the rights of a secret to the volume "db", five seconds from now.
func (w world) may(k *Keeper, secret, want string) {
	w.Helper()
	time.Sleep(5 * time.Second)
	var got []string
	r := authz.Request{Who: k.guard.Policy().OfToken(secret, ""), Volume: authz.Volume{Name: "db"}}
	for _, r.Right = range []authz.Right{authz.See, authz.Manage, authz.Monitor, authz.Administer, authz.Replicate} {
		if allowed := k.guard.Check(r) == nil; allowed != k.guard.Allows(r.Who, r.Right, r.Volume) {
			w.Fatal("Check and Allows disagree about", r.Right)
		} else if allowed {
			got = append(got, string(r.Right))
		}
	}
	if strings.Join(got, " ") != want {
		w.Fatalf("the session may %q, want %q", got, want)
	}
}

func TestLinkSignsInOnce(t *testing.T) {
	inWorld(t, func(w world) {
		k := w.gateway()
		link := w.link(k, root, "")
		w.may(k, link, "")
		var racing sync.WaitGroup
		var winners atomic.Int32
		for _, at := range []*Keeper{k, k, w.gateway(), w.gateway()} {
			racing.Go(func() {
				if _, err := at.Sessions().SignIn(w.Context(), "http://h/console/#signin="+link+"\n", ""); err == nil {
					winners.Add(1)
				}
			})
		}
		if racing.Wait(); winners.Load() != 1 {
			w.Fatal(winners.Load(), "have signed in")
		}
	})
}

func TestSessionsAndLinksExpire(t *testing.T) {
	inWorld(t, func(w world) {
		k := w.gateway()
		late, session := w.link(k, root, ""), w.signIn(k, w.link(k, root, ""))
		time.Sleep(linkMinutes * time.Minute)
		w.cannotSignIn(k, late)
		w.may(k, session, adminRights)
		w.cannotSignIn(k, session)
		if _, _, err := k.Sessions().Link(w.Context(), k.guard.Policy().OfToken(session, ""), "", 0); err == nil {
			w.Fatal("a session prolongs itself")
		}
		time.Sleep(time.Hour - linkMinutes*time.Minute)
		w.may(k, session, "")
		if w.link(k, root, ""); len(k.guard.Policy().Rules().Sessions) != 1 {
			w.Fatal("what has expired is kept")
		}
	})
}

func TestSessionHasNoMoreThanItsMaker(t *testing.T) {
	inWorld(t, func(w world) {
		k, token := w.gateway(), authz.NewToken()
		entry := meta.TokenEntry(authz.Token{Name: "team", Fingerprint: authz.Fingerprint([]byte(token)),
			Expires: time.Now().Add(time.Hour)})
		w.ok(k.Put(w.Context(), entry))
		w.cannotSignIn(k, token)
		w.ok(k.Grant(w.Context(), authz.Grant{Who: "team", Role: authz.Owner, Pattern: "d*"}))
		team := k.guard.Policy().OfToken(token, "")
		session := func(maker authz.Principal, limit authz.Role) string { return w.signIn(k, w.link(k, maker, limit)) }
		w.may(k, session(root, authz.Viewer), "see monitor")
		w.may(k, session(authz.Principal{}, authz.Viewer), "see monitor")
		w.may(k, session(authz.Principal{Names: []string{"server"}, Builtin: authz.Member}, ""), adminRights)
		w.may(k, session(team, authz.Admin), "see manage")
		w.may(k, session(team, authz.Viewer), "see")

		stranger, pasted, unused := session(authz.Principal{}, ""), w.signIn(k, token), w.link(k, team, "")
		if end := k.guard.Policy().OfToken(pasted, "").Expires; !end.Equal(team.Expires) {
			w.Fatal("the session ends at", end, "and its token at", team.Expires)
		}
		w.may(k, stranger, adminRights)
		w.ok(k.Put(w.Context(), enforce, meta.RevokedEntry("team")))
		w.may(k, stranger, "")
		w.may(k, pasted, "")
		w.ok(k.Put(w.Context(), meta.RevokedEntry("team").Removal()))
		w.may(k, pasted, "see manage")
		w.ok(k.Put(w.Context(), entry.Removal()))
		w.may(k, pasted, "")
		w.cannotSignIn(k, unused)
	})
}

func TestSessionsWithoutEtcdAndAfterRestore(t *testing.T) {
	inWorld(t, func(w world) {
		store, dir := w.mem.Client(), w.TempDir()
		k, stop := w.start(store, dir)
		link, ended := w.link(k, root, ""), w.signIn(k, w.link(k, root, ""))
		old := w.mem.Backup()
		kept := w.signIn(k, link)
		w.ok(k.Sessions().SignOut(w.Context(), k.guard.Policy().OfToken(ended, "")))
		stop()
		w.mem.Restore(old)
		store.SetCut(true)
		k, _ = w.start(store, dir)
		w.may(k, kept, adminRights)
		store.SetCut(false)
		fresh := w.gateway()
		w.may(k, ended, "")
		w.may(fresh, ended, "")
		w.may(fresh, kept, adminRights)
		w.cannotSignIn(fresh, link)
		w.ok(fresh.Sessions().SignOutAll(w.Context()))
		w.may(k, kept, "")
	})
}

func TestSessionsAreFoundUnderHeadOfOlderBuild(t *testing.T) {
	inWorld(t, func(w world) {
		store := w.mem.Client()
		k, stop := w.start(store, w.TempDir())
		session := w.signIn(k, w.link(k, root, ""))
		stop()
		head, err := json.Marshal(map[string]any{"v": 1, "digests": [64]string{}})
		w.ok(err)
		_, err = store.Txn(w.Context(), meta.Txn{Then: []meta.Op{meta.Put(meta.AccessKey, head, 0)}})
		w.ok(err)
		w.may(w.gateway(), session, adminRights)
	})
}

func TestOneNameCannotCrowdOutOthers(t *testing.T) {
	inWorld(t, func(w world) {
		k := w.gateway()
		first, last := w.signIn(k, w.link(k, root, "")), ""
		for range maxSessionsOfOne + 3 {
			last = w.signIn(k, w.link(k, authz.Principal{}, ""))
		}
		w.may(k, first, adminRights)
		w.may(k, last, adminRights)
		all := k.guard.Policy().Rules().Sessions
		if len(all) != maxSessionsOfOne+1 || slices.ContainsFunc(all, authz.Session.IsLink) {
			w.Fatal(all)
		}
	})
}
