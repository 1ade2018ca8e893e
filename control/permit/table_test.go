package permit

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// world is a door before a catalog with the volume "a-1". A job of the volume has the same UUID.
type world struct {
	Door
	id     block.VolumeID
	events []authz.Event
}

var ann = authz.Principal{Names: []string{"ann"}}

func newWorld(t testing.TB) *world {
	w := &world{id: block.NewUUID()}
	w.Store = meta.NewMem(clock.System{}).Client()
	w.Guard = authz.NewGuard(authz.Rules{Mode: authz.Open}, time.Now,
		func(e authz.Event) { w.events = append(w.events, e) })
	v := meta.VolumeMeta{V: meta.Format, ID: w.id, Name: "a-1", SizeBytes: 1 << 20, BlockSize: 512, Replicas: 1,
		Generation: 1, Settings: 1, State: meta.Creating}
	_, err := w.Store.Txn(t.Context(), meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0),
		meta.Put(meta.NameKey(v.Name), []byte(v.ID.String()), 0)}})
	if err := errors.Join(err, meta.CreateJob(t.Context(), w.Store, meta.JobMeta{ID: w.id.String(),
		Kind: api.JobFlatten, State: api.JobRunning, Volume: w.id}, meta.JobClaim{})); err != nil {
		t.Fatal(err)
	}
	return w
}

func (w *world) grant(role authz.Role, pattern authz.Pattern) {
	w.Guard.Set(authz.Rules{Mode: authz.Enforce, Grants: []authz.Grant{{Who: "ann", Role: role, Pattern: pattern}}})
}

func as(who authz.Principal) context.Context {
	return peer.NewContext(context.Background(), &peer.Peer{AuthInfo: connection{local: who}})
}

// call makes a call whose handler returns result.
func (w *world) call(ctx context.Context, method string, request any, result error) error {
	w.events = nil
	_, err := w.Unary(ctx, request, &grpc.UnaryServerInfo{FullMethod: method},
		func(context.Context, any) (any, error) { return nil, result })
	return err
}

// requestOf returns a request in which each string has the text for its field.
func requestOf(method string, text func(field string) string) proto.Message {
	var fill func(m protoreflect.Message)
	fill = func(m protoreflect.Message) {
		for i, fields := 0, m.Descriptor().Fields(); i < fields.Len(); i++ {
			f := fields.Get(i)
			switch value := text(string(f.Name())); {
			case f.Kind() == protoreflect.StringKind && f.IsList():
				m.Mutable(f).List().Append(protoreflect.ValueOf(value))
			case f.IsList() || f.IsMap() || f.HasOptionalKeyword():
			case f.Kind() == protoreflect.StringKind:
				m.Set(f, protoreflect.ValueOf(value))
			case f.Kind() == protoreflect.BytesKind:
				m.Set(f, protoreflect.ValueOf([]byte(value)))
			case f.Kind() == protoreflect.MessageKind:
				fill(m.Mutable(f).Message())
			}
		}
	}
	kind, _ := protoregistry.GlobalTypes.FindMessageByName(descriptorOf(method).Input().FullName())
	m := kind.New()
	fill(m)
	return m.Interface()
}

// allows makes a call about the volume.
func (w *world) allows(t *testing.T, ctx context.Context, method string) bool {
	t.Helper()
	err := w.call(ctx, method, requestOf(method, func(field string) string {
		if field == "id" || strings.Contains(field, "_id") {
			return w.id.String()
		}
		return "a-1"
	}), nil)
	if err != nil && (!errors.Is(err, block.Denied) || len(w.events) != 1 || w.events[0].Result != authz.Refused) {
		t.Errorf("%s: %v, and the log has %v", method, err, w.events)
	}
	return err == nil
}

func TestEveryCallHasARow(t *testing.T) {
	calls := 0
	for file := range protoregistry.GlobalFiles.RangeFiles {
		if file.Options().(*descriptorpb.FileOptions).GetGoPackage() != "firn.io/firn/api" {
			continue
		}
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for k := range service.Methods().Len() {
				m := service.Methods().Get(k)
				calls++
				r, listed := table[fmt.Sprintf("/%s/%s", service.FullName(), m.Name())]
				if !listed {
					t.Errorf("%s needs a row in table.go", m.FullName())
				} else if (m.IsStreamingClient() || m.IsStreamingServer()) && !r.right.OfCluster() {
					t.Errorf("the messages of the stream %s are neither checked nor narrowed", m.FullName())
				}
			}
		}
	}
	if calls != len(table) {
		t.Errorf("%d calls, and %d rows", calls, len(table))
	}
	err := newWorld(t).call(as(authz.Principal{Builtin: authz.Member}), "/firn.admin.v1.Admin/New", nil, nil)
	if !errors.Is(err, block.Denied) {
		t.Errorf("a call without a row: %v", err)
	}
}

func TestEveryCallAgainstEveryRole(t *testing.T) {
	w := newWorld(t)
	for method, r := range table {
		for _, role := range authz.Roles {
			for _, pattern := range []authz.Pattern{"*", "a-*", "a-1", "b-*"} {
				w.grant(role, pattern)
				want := r.right == anybody || r.right == anyGrant ||
					role.Has(r.right) && (pattern == "*" || pattern != "b-*" && !r.right.OfCluster())
				if w.allows(t, as(ann), method) != want {
					t.Errorf("%s as %s of %s: allowed is not %v", method, role, pattern, want)
				}
			}
		}
		for _, mode := range []authz.Mode{authz.Open, authz.Report, authz.Enforce} {
			w.Guard.Set(authz.Rules{Mode: mode})
			if w.allows(t, as(ann), method) != (mode != authz.Enforce || r.right == anybody) {
				t.Errorf("%s without a grant in the mode %s", method, mode)
			}
			reported := slices.ContainsFunc(w.events, func(e authz.Event) bool { return e.Result == authz.WouldRefuse })
			if reported != (mode == authz.Report && r.right != anybody) {
				t.Errorf("%s in the mode %s logs %v", method, mode, w.events)
			}
		}
	}
}

func TestRolesAreAsDocumented(t *testing.T) {
	text, err := os.ReadFile("../../docs/reference/access-api.md")
	rows := regexp.MustCompile("(?m)\\|([a-z,* ]+)\\| `(\\w+/\\w+)` \\|$").FindAllStringSubmatch(string(text), -1)
	if err != nil || len(rows) < 17 {
		t.Fatal(len(rows), err)
	}
	w := newWorld(t)
	for _, r := range rows {
		method := ""
		for m := range table {
			if strings.HasSuffix(m, "."+r[2]) {
				method = m
			}
		}
		var roles []string
		for _, role := range authz.Roles[:slices.Index(authz.Roles, authz.Admin)] {
			if w.grant(role, "a-*"); w.allows(t, as(ann), method) {
				roles = append(roles, string(role))
			} else if w.grant(role, "*"); w.allows(t, as(ann), method) {
				roles = append(roles, string(role)+" *")
			}
		}
		if got := strings.Join(roles, ", "); got != strings.TrimSpace(r[1]) {
			t.Errorf("%s is open to %q, and the docs say %q", r[2], got, r[1])
		}
	}
}

func TestRightsAreAsDocumented(t *testing.T) {
	text, err := os.ReadFile("../../docs/reference/access.md")
	var listed string
	for _, role := range authz.Roles {
		row := regexp.MustCompile("(?m)^\\| `" + string(role) + "` \\|.*\\| ([a-z, ]+) \\|$").FindSubmatch(text)
		if row == nil {
			t.Fatal("no row for ", role, err)
		}
		listed = strings.Replace(string(row[1]), "also", listed, 1)
		for _, r := range table {
			if role.Has(r.right) != strings.Contains(listed, string(r.right)) {
				t.Fatalf("the docs give %s the rights %q, which is wrong for %s", role, listed, r.right)
			}
		}
	}
}

// The list is independent of the table, so that a slip in a row fails.
func TestWhatRolesCanChange(t *testing.T) {
	w := newWorld(t)
	for role, want := range map[authz.Role]string{
		authz.Viewer: "",
		authz.Reader: "",
		authz.User:   "DetachVolume DropCache ReportFileServer WarmCache",
		authz.Backup: "CorrectBackup DismissBackups ReportBackup",
		authz.Owner: "AdmitHost CancelJob CatchUp CloneSnapshot CorrectBackup CreateSnapshot CreateSnapshots " +
			"CreateVolume Demote DetachVolume DismissBackups DropCache FlattenVolume ForgetStandbys InheritAccess " +
			"MakeTemplate Promote Publish Recall " +
			"ReleaseVolume Remove RemoveSnapshots RenameVolume ReportBackup ReportFileServer ReportJob " +
			"ResizeVolume Restore RevertVolume SetSchedule SetVolume StartJob Tier Unpublish WarmCache",
	} {
		w.grant(role, "*")
		var got []string
		for method, r := range table {
			forAll := r.right == anybody || method == api.Access_CreateSignInLink_FullMethodName
			if changes(method) && !forAll && w.allows(t, as(ann), method) {
				got = append(got, string(descriptorOf(method).Name()))
			}
		}
		if slices.Sort(got); strings.Join(got, " ") != want {
			t.Errorf("%s may call %v", role, got)
		}
	}
}

// FuzzRequests checks that no request panics, and that none gets the owner of other volumes to "a-1".
func FuzzRequests(f *testing.F) {
	f.Add(uint8(0), "A-1@x", "")
	f.Add(uint8(7), "a-1.part", "b-1")
	w := newWorld(f)
	w.grant(authz.Owner, "b-*")
	var methods []string
	for method, r := range table {
		if r.right != anybody && r.right != anyGrant && !r.right.OfCluster() {
			methods = append(methods, method)
		}
	}
	slices.Sort(methods)
	f.Fuzz(func(t *testing.T, n uint8, name, other string) {
		method := methods[int(n)%len(methods)]
		w.events = nil
		ctx, _, err := w.admit(as(ann), method, requestOf(method, func(field string) string {
			if field == "name" || field == "volume" {
				return name
			}
			return other
		}))
		if _, unknown := meta.FindVolume(ctx, w.Store, "a-1"); err == nil && unknown == nil {
			t.Errorf("%s can find the volume", method)
		}
	})
}
