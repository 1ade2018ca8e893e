package lint

import (
	"sort"
	"strings"
	"sync"
	"testing"
)

// lattice lists the packages of Firn that the non-test files of a folder may import. "x/..." is x
// and everything below it. A folder that is not listed fails the test, so every new package must
// first get its place here. This is policy, not description: change a line when the architecture
// changes, not to make a build pass.
//
//	internal/payload < internal/block < internal/* < leaves (wire, transport, seglog, meta, placement)
//	  < index < raftgroup < node;  leaves < cluster;  internal < gateway, nbd
//	api < client < gateway/* < control, host, web < server < cmd/firn
var lattice = map[string][]string{
	"internal/payload":         {},
	"internal/block":           {"internal/payload"},
	"internal/accept":          {},
	"internal/accept/...":      {},
	"internal/clock":           {},
	"internal/feature":         {},
	"internal/hangup":          {},
	"internal/inproc":          {},
	"internal/latency":         {},
	"internal/lint":            {},
	"internal/netprobe":        {},
	"internal/queue":           {},
	"internal/block/blocktest": {"internal/block", "internal/payload", "internal/testtag"},
	"internal/testtag":         {},
	"internal/loop":            {"internal/block", "internal/clock", "internal/queue"},
	"internal/ring":            {"internal/clock", "internal/loop", "internal/vfs"},
	"internal/vfs":             {"internal/block", "internal/clock"},
	"internal/vfs/vfstest":     {"internal/block", "internal/vfs"},
	"internal/vfs/rawfs":       {"internal/block", "internal/textfmt", "internal/vfs"},
	"internal/vfs/pebblefs":    {"internal/block", "internal/vfs"},

	"internal/apijson":      {"internal/units", "api"},
	"internal/configfile":   {"internal/block", "internal/textfile", "internal/textfmt", "internal/units"},
	"internal/textfmt":      {},
	"internal/progress":     {},
	"internal/settings":     {"internal/block", "internal/units", "api"},
	"internal/units":        {"internal/block"},
	"internal/textfile/...": {"internal/block", "internal/units"},
	"internal/seal":         {"internal/block", "internal/textfile"},
	"internal/address":      {"internal/accept", "internal/block"},
	"internal/certs":        {"internal/address", "internal/block", "internal/textfile", "internal/textfmt"},
	"internal/peercred":     {"internal/authz", "internal/block"},
	"internal/daemon":       {"internal/..."},
	"internal/authz":        {"internal/block"},
	"internal/bootstrap":    {"internal/..."},
	"internal/enroll":       {"internal/..."},

	"cluster/wire":            {"internal/..."},
	"cluster/transport":       {"internal/..."},
	"cluster/transport/...":   {"internal/...", "cluster/transport/..."},
	"cluster/seglog":          {"internal/..."},
	"cluster/seglog/...":      {"internal/...", "cluster/seglog"},
	"cluster/index":           {"internal/...", "cluster/wire", "cluster/seglog"},
	"cluster/index/...":       {"internal/...", "cluster/index", "cluster/wire", "cluster/seglog"},
	"cluster/raftgroup":       {"internal/...", "cluster/wire", "cluster/transport"},
	"cluster/meta":            {"internal/..."},
	"cluster/meta/...":        {"internal/...", "cluster/meta"},
	"cluster/placement":       {"internal/block"},
	"cluster/leaders":         {"internal/..."},
	"cluster/coordinator":     {"internal/...", "cluster/leaders", "cluster/meta", "cluster/placement"},
	"cluster/coordinator/...": {"internal/...", "cluster/meta", "cluster/placement", "cluster/coordinator"},
	"cluster/node": {"internal/...", "cluster/wire", "cluster/transport", "cluster/seglog", "cluster/index",
		"cluster/raftgroup", "cluster/meta", "cluster/placement", "cluster/coordinator", "cluster/node/...", "cluster/leaders"},
	"cluster/node/catchup": {"internal/...", "cluster/wire", "cluster/transport", "cluster/seglog", "cluster/index",
		"cluster/raftgroup", "cluster/node/pace"},
	"cluster/node/cold": {"internal/...", "cluster/wire", "cluster/seglog", "cluster/index", "cluster/raftgroup",
		"cluster/meta", "cluster/node/pace"},
	"cluster/node/pace":        {"internal/clock"},
	"cluster/node/maintenance": {"internal/...", "cluster/wire", "cluster/seglog", "cluster/index", "cluster/node/pace"},
	"cluster":                  {"internal/...", "cluster/wire", "cluster/transport", "cluster/meta", "cluster/placement", "cluster/leaders"},

	"cache":      {"internal/..."},
	"gateway":    {"internal/..."},
	"tier":       {"internal/..."},
	"tier/...":   {"internal/...", "tier"},
	"nbd":        {"internal/...", "nbd/wire"},
	"nbd/wire":   {},
	"nbd/client": {"internal/...", "nbd/wire"},
	"nbd/...":    {"internal/...", "nbd", "nbd/wire", "nbd/client"},

	"iscsi":      {"internal/...", "iscsi/pdu", "iscsi/scsi"},
	"iscsi/pdu":  {},
	"iscsi/scsi": {"internal/..."},
	"iscsi/...":  {"internal/...", "iscsi", "iscsi/pdu", "iscsi/scsi"},

	"deploy/etcd":  {},
	"deploy/probe": {},

	"api":    {"internal/..."},
	"client": {"internal/...", "api"},

	"gateway/...":     {"internal/...", "api", "cluster/meta", "gateway/...", "iscsi/...", "nbd/..."},
	"gateway/exports": {"internal/...", "cluster", "cluster/meta", "gateway/...", "nbd/..."},
	"control/...": {"internal/...", "api", "cluster", "cluster/leaders", "cluster/meta", "cluster/placement", "cluster/wire",
		"control/...", "gateway/...", "tier/..."},
	"web":         {"internal/...", "api", "client", "gateway/activity"},
	"web/signin":  {"internal/..."},
	"web/console": {},
	// Of cluster/meta, host and the commands use only the rules for names and settings.
	"host/...": {"internal/...", "api", "client", "cluster/meta", "host/...", "iscsi", "nbd/...", "tier/backup"},
	"server/...": {"internal/...", "api", "client", "cache", "cluster/...", "control/...", "gateway/...", "iscsi/...",
		"host/backup", "host/image", "nbd/...", "server/...", "tier", "web/..."},

	"web/rest/...": {"internal/...", "api", "client", "host/image", "web/rest/routes"},

	"cmd/firn-ucx":   {"cluster/transport/ucx"},
	"cmd/firn/await": {"internal/...", "api", "client"},
	"cmd/firn/term":  {"internal/...", "api", "client", "host/locate"},
	"cmd/firn/cli": {"internal/...", "api", "client", "cluster/meta", "cmd/firn/await", "cmd/firn/term", "control/job",
		"host/...", "iscsi", "tier/backup", "web"},
	"cmd/firn": {"internal/...", "api", "client", "cluster/meta", "cmd/firn/...", "host/...", "nbd/client",
		"server/...", "tier"},

	"test/sim": {"internal/...", "cache", "cluster/...", "gateway", "gateway/access", "test/...", "tier"},
	"test/...": {"internal/...", "api", "client", "cache", "cluster/...", "gateway", "nbd/...", "iscsi/...", "test/...", "tier"},
	"bench": {"internal/...", "cache", "cluster/...", "gateway", "nbd/...", "iscsi/...", "test/...", "tier",
		"api", "client"},
}

// strangers must not import one another, even in tests: frontends and storage know nothing of each
// other. Only the folders above them in the lattice join them.
var strangers = []string{"nbd", "iscsi", "cache", "cluster", "tier"}

// owners lists the only folders that may import certain external modules, so that each module can
// be replaced in one place.
var owners = map[string][]string{
	"go.etcd.io/raft/v3":            {"cluster/raftgroup"},
	"go.etcd.io/etcd/client/v3":     {"cluster/meta"},
	"go.etcd.io/etcd/api/v3":        {"cluster/meta"},
	"go.etcd.io/etcd/server/v3":     {"server", "cluster/meta", "deploy/etcd"},
	"go.etcd.io/bbolt":              {"server"},
	"github.com/cockroachdb/pebble": {"cluster/index/pebblestore", "internal/vfs/pebblefs"},
	"github.com/spf13/cobra":        {"cmd/firn"},
	"github.com/spf13/pflag":        {"cmd/firn"},
	"github.com/prometheus":         {"internal/daemon", "server", "control", "gateway", "host"},
	"gopkg.in/yaml.v3":              {"cmd/firn", "host/locate", "internal/configfile", "web/rest"},
	"google.golang.org/grpc": {"cluster/transport", "cluster/meta", "api", "client", "control", "gateway", "host",
		"server", "internal/certs", "cmd/firn", "test/guest", "web/rest"},
	"google.golang.org/protobuf": {"cluster/raftgroup", "api", "client", "control", "gateway", "host", "server",
		"cmd/firn", "internal/apijson", "test/guest", "web/rest"},
	"github.com/anishathalye/porcupine": {"test", "cluster", "gateway"},
	"github.com/chromedp":               {"test", "bench"},
	"github.com/allegro/bigcache":       {"cache"},
	"github.com/klauspost/compress":     {"tier", "host/image", "test/released"},
	"github.com/minio/minio-go":         {"tier"},
	"golang.org/x/crypto/x509roots":     {"tier"},
	"gopkg.in/ini.v1":                   {"tier"},
	"k8s.io":                            {"host/csi", "test/kubernetes"},

	"github.com/grpc-ecosystem/grpc-gateway":      {"web/rest"},
	"github.com/container-storage-interface/spec": {"host/csi", "test/guest"},
}

// parsed is shared by all tests, which must not change it.
var parsed = sync.OnceValues(func() ([]*file, error) {
	dir, err := root()
	if err != nil {
		return nil, err
	}
	return load(dir)
})

func repository(t *testing.T) []*file {
	t.Helper()
	files, err := parsed()
	if err != nil {
		t.Fatal(err)
	}
	if len(files) < 10 {
		t.Fatalf("only %d Go files", len(files))
	}
	return files
}

func matches(pattern, dir string) bool {
	if base, ok := strings.CutSuffix(pattern, "/..."); ok {
		return dir == base || strings.HasPrefix(dir, base+"/")
	}
	return pattern == dir
}

// ruleFor returns the most specific rule for dir.
func ruleFor(dir string) ([]string, bool) {
	if rule, ok := lattice[dir]; ok {
		return rule, true
	}
	best, found := "", false
	for pattern := range lattice {
		if matches(pattern, dir) && len(pattern) > len(best) {
			best, found = pattern, true
		}
	}
	return lattice[best], found
}

func TestImportLattice(t *testing.T) {
	for _, f := range repository(t) {
		rule, known := ruleFor(f.dir)
		if !known {
			t.Errorf("%s: folder %s has no place in the lattice of internal/lint", f.path, f.dir)
			continue
		}
		for _, imported := range f.imports() {
			dir, ours := strings.CutPrefix(imported, Module+"/")
			if !ours {
				continue
			}
			if top(f.dir) != top(dir) && isStranger(f.dir) && isStranger(dir) {
				t.Errorf("%s: %s and %s must not import one another", f.path, top(f.dir), top(dir))
			}
			if f.test || dir == f.dir {
				continue
			}
			allowed := false
			for _, pattern := range rule {
				allowed = allowed || matches(pattern, dir)
			}
			if !allowed {
				t.Errorf("%s: %s may not import %s", f.path, f.dir, dir)
			}
		}
	}
}

func top(dir string) string {
	first, _, _ := strings.Cut(dir, "/")
	return first
}

func isStranger(dir string) bool {
	for _, s := range strangers {
		if top(dir) == s {
			return true
		}
	}
	return false
}

func TestForeignModulesHaveOneOwner(t *testing.T) {
	for _, f := range repository(t) {
		for _, imported := range f.imports() {
			for module, dirs := range owners {
				if imported != module && !strings.HasPrefix(imported, module+"/") {
					continue
				}
				allowed := false
				for _, dir := range dirs {
					allowed = allowed || matches(dir+"/...", f.dir)
				}
				if !allowed && !(f.test && strings.HasPrefix(f.dir, "test/")) {
					t.Errorf("%s: only %s may import %s", f.path, strings.Join(dirs, ", "), module)
				}
			}
		}
	}
}

// TestEveryPackageIsUsed finds unused packages. Every package except commands and tests must be
// imported from outside.
func TestEveryPackageIsUsed(t *testing.T) {
	used := map[string]bool{}
	packages := map[string]bool{}
	for _, f := range repository(t) {
		if !f.test && f.ast.Name.Name != "main" {
			packages[f.dir] = true
		}
		for _, imported := range f.imports() {
			if dir, ok := strings.CutPrefix(imported, Module+"/"); ok && dir != f.dir {
				used[dir] = true
			}
		}
	}
	var dead []string
	for dir := range packages {
		if !used[dir] && dir != "internal/lint" && top(dir) != "test" && dir != "bench" {
			dead = append(dead, dir)
		}
	}
	sort.Strings(dead)
	for _, dir := range dead {
		t.Errorf("nobody imports %s: wire it or remove it", dir)
	}
}

func TestNoVaguePackages(t *testing.T) {
	for _, f := range repository(t) {
		for _, part := range strings.Split(f.dir, "/") {
			switch part {
			case "util", "utils", "common", "helper", "helpers", "misc", "shared", "types", "manager", "pkg":
				t.Errorf("%s: a package called %q says nothing; name what it holds", f.path, part)
			}
		}
	}
}
