package permit

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

var root = authz.Principal{Builtin: authz.Admin}

func with(ctx context.Context, key, value string) context.Context {
	return metadata.NewIncomingContext(ctx, metadata.Pairs(key, value))
}

func tokenOf(name string, left time.Duration) authz.Token {
	return authz.Token{Name: name, Fingerprint: authz.Fingerprint([]byte(authz.TokenPrefix + name)),
		Expires: time.Now().Add(left)}
}

func TestBadCredentialsOpenNothing(t *testing.T) {
	w := newWorld(t)
	w.Guard.Set(authz.Rules{Mode: authz.Open, Revoked: []string{"ann"},
		Tokens: []authz.Token{tokenOf("old", -time.Hour), tokenOf("ann", time.Hour), tokenOf("good", time.Hour)},
		Grants: []authz.Grant{{Who: authz.Anonymous, Role: authz.Member, Pattern: "*"},
			{Who: authz.Anonymous, Role: authz.Admin, Pattern: "*"}}})
	bearer := func(name string) context.Context {
		return with(as(root), "authorization", "Bearer "+authz.TokenPrefix+name)
	}
	for method, r := range table {
		for what, ctx := range map[string]context.Context{
			"an expired token": bearer("old"), "a revoked token": bearer("ann"), "a foreign token": bearer("other"),
			"an empty header": with(as(root), "authorization", ""), "a revoked name": as(ann),
			"TLS alone": peer.NewContext(t.Context(),
				&peer.Peer{AuthInfo: connection{AuthInfo: credentials.TLSInfo{}, local: root}}),
		} {
			if w.allows(t, ctx, method) {
				t.Errorf("%s opens %s", what, method)
			}
		}
		if w.allows(t, bearer("good"), method) == (r.serversOnly || r.right == authz.Replicate) {
			t.Errorf("%s with a good token", method)
		}
	}
}

func TestEnrolledClientsStayClients(t *testing.T) {
	w := newWorld(t)
	w.Listener = OfMembers
	w.grant(authz.Member, "*")
	for method, r := range table {
		if w.allows(t, as(authz.Principal{Carried: authz.User, Strict: true}), method) != r.attaching {
			t.Errorf("%s from a machine that only attaches", method)
		}
		if (strings.Contains(method, ".Peer/") || strings.HasSuffix(method, "/Invite")) &&
			w.allows(t, as(ann), method) {
			t.Errorf("a client calls %s", method)
		}
		if !w.allows(t, as(authz.Principal{Builtin: authz.Member, Strict: true}), method) {
			t.Errorf("a server cannot call %s", method)
		}
	}
}

func TestRenameBetweenCheckAndAct(t *testing.T) {
	w := newWorld(t)
	w.grant(authz.Owner, "a-*")
	ctx, _, err := w.admit(as(ann), api.Admin_RenameVolume_FullMethodName,
		&api.RenameVolumeRequest{Name: w.id.String(), NewName: "a-2"})
	if _, failed := meta.RenameVolume(t.Context(), w.Store, "a-1", "b-1"); err != nil || failed != nil {
		t.Fatal(err, failed)
	}
	if _, err := meta.RenameVolume(ctx, w.Store, w.id.String(), "a-2"); !errors.Is(err, block.NotFound) {
		t.Errorf("the former owner takes the volume back: %v", err)
	}
	for _, checked := range []block.VolumeID{w.id, block.NewUUID()} {
		sent, _ := metadata.FromOutgoingContext(Forward(ctx, []block.VolumeID{checked}))
		atOwner, _, err := w.admit(metadata.NewIncomingContext(as(root), sent), api.Admin_ResizeVolume_FullMethodName,
			&api.ResizeVolumeRequest{Name: "b-1"})
		if _, unknown := meta.FindVolume(atOwner, w.Store, "b-1"); err != nil || (unknown == nil) != (checked == w.id) {
			t.Errorf("forwarded for %s: %v, %v", checked, err, unknown)
		}
	}
}

func TestNamesakeInTheTrashLocksNobodyOut(t *testing.T) {
	w := newWorld(t)
	mine, theirs := block.VolumeID{1}, block.VolumeID{2}
	for _, id := range []block.VolumeID{mine, theirs} {
		v := meta.VolumeMeta{V: meta.Format, ID: id, SizeBytes: 1 << 20, BlockSize: 512, Replicas: 1,
			Generation: 1, Settings: 1, State: meta.Creating}
		v.Name, v.Trash = fmt.Sprintf("db.removed-%.8s", id), &meta.TrashMeta{Name: "db", Hours: 1}
		if _, err := w.Store.Txn(t.Context(),
			meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(id), meta.EncodeVolume(v), 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	for method, request := range map[string]any{
		api.TrashAdmin_Restore_FullMethodName: &api.RestoreRequest{Name: "db"},
		api.Admin_Recall_FullMethodName:       &api.TierRequest{Volume: "db"},
	} {
		w.grant(authz.Owner, authz.Pattern(mine.String()))
		ctx, _, refusal := w.admit(as(ann), method, request)
		if v, err := meta.FindTrash(ctx, w.Store, "db"); refusal != nil || v.ID != mine {
			t.Errorf("%s: %v, and its handler finds %s, %v", method, refusal, v.ID, err)
		}
		w.grant(authz.User, authz.Pattern(mine.String()))
		if err := w.call(as(ann), method, request, nil); !errors.Is(err, block.Denied) {
			t.Errorf("%s without the role: %v", method, err)
		}
	}
}

func TestRevocationEndsCalls(t *testing.T) {
	w := newWorld(t)
	w.grant(authz.Member, "*")
	near, far := net.Pipe()
	defer far.Close()
	ctx := peer.NewContext(t.Context(), &peer.Peer{AuthInfo: connection{local: ann, socket: near}})
	err := w.Stream(nil, admittedStream{ctx: ctx},
		&grpc.StreamServerInfo{FullMethod: api.Snapshots_JoinSet_FullMethodName},
		func(any, grpc.ServerStream) error {
			w.grant(authz.Admin, "*")
			_, _ = near.Read(make([]byte, 1)) // until the door closes it
			return nil
		})
	if err != nil || len(w.events) != 1 {
		t.Error(err, w.events)
	}
	_, err = w.Unary(ctx, nil, &grpc.UnaryServerInfo{FullMethod: api.Admin_Health_FullMethodName},
		func(context.Context, any) (any, error) { w.grant(authz.Owner, "*"); return nil, nil })
	if !errors.Is(err, block.Denied) {
		t.Errorf("an answer after the right was lost: %v", err)
	}
}

func TestChangesAreLoggedOnce(t *testing.T) {
	w := newWorld(t)
	w.grant(authz.Admin, "*")
	for method, r := range table {
		want := 0
		if changes(method) && !r.periodic {
			want = 1
		}
		if w.allows(t, as(root), method); len(w.events) != want {
			t.Errorf("%s logs %v", method, w.events)
		}
		again := want
		if r.right == authz.Replicate || slices.Contains(passedOn, method) {
			again = 0
		}
		if w.allows(t, with(as(root), "firn-gateway", "gw"), method); len(w.events) != again {
			t.Errorf("%s from a gateway logs %v", method, w.events)
		}
		if w.allows(t, with(as(ann), "firn-gateway", "gw"), method) && len(w.events) != want {
			t.Errorf("%s from a client that poses as a gateway logs %v", method, w.events)
		}
	}
}

func TestLogHasNoSecrets(t *testing.T) {
	w, secret := newWorld(t), regexp.MustCompile("secret|token|key|passw|session|store|error")
	for method := range table {
		request := requestOf(method, func(field string) string {
			if secret.MatchString(field) {
				return "hush"
			}
			return authz.TokenPrefix + "hush"
		})
		quoted := request
		if _, binary := request.(interface{ GetSession() []byte }); binary {
			quoted = nil
		}
		for _, who := range []authz.Principal{root, {Strict: true}} {
			_ = w.call(as(who), method, request, block.Errorf(block.Busy, "it quotes %v", quoted))
			if logged := fmt.Sprint(w.events); strings.Contains(logged, "hush") {
				t.Errorf("%s logs %s", method, logged)
			}
		}
	}
}

func TestHidingSecretsDoesNotMultiplyAnError(t *testing.T) {
	d := description{secrets: append(slices.Repeat([]string{"e"}, 10), "", "exit")}
	if got := d.failure(errors.New("no exit, e")).Error(); got != "no (secret), (secret)" {
		t.Errorf("%d bytes: %.80s", len(got), got)
	}
}

func TestPages(t *testing.T) {
	w := newWorld(t)
	admit := Pages(w.Guard, func(net.Conn) authz.Principal { return authz.Principal{} })
	for _, c := range []struct {
		mode           authz.Mode
		role           authz.Role
		password, open string
	}{
		{authz.Open, authz.Owner, "of a proxy", "/ /metrics /debug/pprof/"},
		{authz.Open, authz.Admin, authz.TokenPrefix + "foreign", ""},
		{authz.Enforce, authz.Admin, "of a proxy", ""},
		{authz.Open, authz.Owner, authz.TokenPrefix + "ann", "/"},
		{authz.Enforce, authz.Viewer, authz.TokenPrefix + "ann\n", "/ /metrics"},
		{authz.Enforce, authz.Admin, authz.TokenPrefix + "ann", "/ /metrics /debug/pprof/"},
	} {
		w.Guard.Set(authz.Rules{Mode: c.mode, Tokens: []authz.Token{tokenOf("ann", time.Hour)},
			Grants: []authz.Grant{{Who: "ann", Role: c.role, Pattern: "*"}}})
		var open []string
		for _, path := range []string{"/", "/metrics", "/debug/pprof/"} {
			r, answer := httptest.NewRequest(http.MethodGet, path, nil), httptest.NewRecorder()
			r.SetBasicAuth("", c.password)
			if admit(answer, r, nil) != nil {
				open = append(open, path)
			} else if answer.Code != http.StatusUnauthorized || answer.Header().Get("WWW-Authenticate") == "" {
				t.Errorf("%v: a browser would not ask: %v", c, answer)
			}
		}
		if strings.Join(open, " ") != c.open {
			t.Errorf("%v opens %v", c, open)
		}
	}
}

// The gateway's recorder gives the same list to all who ask.
func TestNarrowingLeavesSharedListsAlone(t *testing.T) {
	w := newWorld(t)
	w.grant(authz.Owner, "a-*")
	theirs, mine := &api.VolumeActivity{Name: "b-1", Id: block.VolumeID{9}.String()}, &api.VolumeActivity{Name: "a-1"}
	shared := []*api.VolumeActivity{theirs, mine}
	answer := &api.ActivityResponse{Gateways: []*api.GatewayActivity{{Volumes: shared}}}
	newView(t.Context(), w.Guard, w.Store, ann).narrow(answer)
	if seen := answer.Gateways[0].Volumes; len(seen) != 1 || seen[0] != mine {
		t.Errorf("the owner sees %v", seen)
	}
	if shared[0] != theirs || shared[1] != mine {
		t.Errorf("the next caller gets %v", shared)
	}
}
