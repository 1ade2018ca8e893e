package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
	"firn.io/firn/internal/textfmt"
)

// importedTarget is a target of the configuration to import, with the volumes for its LUNs.
type importedTarget struct {
	Name string      `json:"name"`
	LUNs []lunImport `json:"luns"`
}

type lunImport struct {
	LUN    uint32 `json:"lun"`
	Volume string `json:"volume"`
	// Path is the path of the disk in gotgt's configuration.
	Path string `json:"path"`
}

// importPlan lists what an import creates, and what it leaves out.
type importPlan struct {
	DryRun  bool             `json:"dry_run"`
	Targets []importedTarget `json:"targets"`
	Left    []string         `json:"left_out"`
}

func (p *importPlan) leave(format string, args ...any) {
	p.Left = append(p.Left, textfmt.Printable(fmt.Sprintf(format, args...)))
}

// fields holds the fields of a JSON object that the import has not consumed yet. Any that are left at the end are
// reported to the user.
type fields map[string]json.RawMessage

// take decodes a field into v, if it exists, and removes it from f.
func (f fields) take(name string, v any) (bool, error) {
	raw, ok := f[name]
	if !ok {
		return false, nil
	}
	delete(f, name)
	if err := json.Unmarshal(raw, v); err != nil {
		return true, block.Wrap(block.Invalid, err, "%q", name)
	}
	return true, nil
}

// rest adds the fields that were not used to the plan's notes.
func (p *importPlan) rest(f fields, where string) {
	for _, name := range slices.Sorted(maps.Keys(f)) {
		p.leave("%s: %q is not known here", where, name)
	}
}

// planGotgt reads gotgt's configuration: storages, iscsiportals and iscsitargets, or the targets of
// its older format. volumes maps paths to volumes.
func planGotgt(text []byte, volumes map[string]string) (*importPlan, error) {
	var top fields
	if err := json.Unmarshal(text, &top); err != nil {
		return nil, block.Wrap(block.Invalid, err, "no JSON object")
	}
	p := &importPlan{Targets: []importedTarget{}, Left: []string{}}
	paths, err := p.storages(top)
	if err != nil {
		return nil, err
	}
	var portals []struct {
		ID     json.Number `json:"id"`
		Portal string      `json:"portal"`
	}
	if _, err := top.take("iscsiportals", &portals); err != nil {
		return nil, err
	}
	for _, portal := range portals {
		p.leave("portal %s: gateways listen where --iscsi says, for all targets", portal.Portal)
	}
	targets := map[string]fields{}
	for _, name := range []string{"iscsitargets", "targets"} {
		some := map[string]fields{}
		if _, err := top.take(name, &some); err != nil {
			return nil, err
		}
		maps.Copy(targets, some)
	}
	if len(targets) > meta.MaxISCSITargets {
		return nil, block.Errorf(block.Invalid, "it has %d targets, at most %d are possible", len(targets),
			meta.MaxISCSITargets)
	}
	p.rest(top, "the file")
	used := map[uint64]bool{}
	for _, name := range slices.Sorted(maps.Keys(targets)) {
		if err := p.target(name, targets[name], paths, volumes, used); err != nil {
			return nil, block.Wrap(block.Invalid, err, "target %q", name)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(paths)) {
		if !used[id] {
			p.leave("storage %d (%s) is in no target", id, paths[id])
		}
	}
	return p, nil
}

// maxImportedPath is the longest path that Linux accepts. Many LUNs may repeat it.
const maxImportedPath = 4096

// storages returns the path for each device id.
func (p *importPlan) storages(top fields) (map[uint64]string, error) {
	var list []fields
	if _, err := top.take("storages", &list); err != nil {
		return nil, err
	}
	paths := map[uint64]string{}
	for i, s := range list {
		var id uint64
		var where string
		online := true
		hasID, err := s.take("deviceID", &id)
		if err == nil {
			_, err = s.take("path", &where)
		}
		if err == nil {
			_, err = s.take("online", &online)
		}
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "storage %d", i)
		}
		if _, twice := paths[id]; !hasID || twice {
			return nil, block.Errorf(block.Invalid,
				"storage %d has no deviceID, or the same one as another storage: %d", i, id)
		}
		if len(where) > maxImportedPath {
			return nil, block.Errorf(block.Invalid, "storage %d has a path of %d bytes, which no file has",
				id, len(where))
		}
		paths[id] = where
		if !online {
			p.leave("storage %d (%s) is offline there: volumes of Firn cannot be offline; it is imported", id, where)
		}
		p.rest(s, fmt.Sprintf("storage %d", id))
	}
	return paths, nil
}

func (p *importPlan) target(name string, f fields, paths map[uint64]string, volumes map[string]string,
	used map[uint64]bool) error {
	lower := strings.ToLower(name)
	if err := meta.CheckISCSITargetName(lower); err != nil {
		return err
	}
	var luns map[string]uint64
	if _, err := f.take("luns", &luns); err != nil {
		return err
	}
	for _, portals := range []string{"tpgts", "portals"} {
		if _, ok := f[portals]; ok {
			delete(f, portals)
			p.leave("target %s: its %s, which limit it to some portals, are not imported: every gateway offers it",
				name, portals)
		}
	}
	p.rest(f, "target "+name)
	t := importedTarget{Name: lower, LUNs: []lunImport{}}
	for number, id := range luns {
		n, err := strconv.ParseUint(number, 10, 32)
		if err != nil || n > meta.MaxLUN {
			return block.Errorf(block.Invalid, "LUN %q: 0 to %d are possible", number, meta.MaxLUN)
		}
		where, ok := paths[id]
		if !ok {
			return block.Errorf(block.Invalid, "LUN %d is of storage %d, which is not among the storages", n, id)
		}
		used[id] = true
		t.LUNs = append(t.LUNs, lunImport{uint32(n), volumeFor(where, volumes), where})
	}
	slices.SortFunc(t.LUNs, func(a, b lunImport) int { return cmp.Compare(a.LUN, b.LUN) })
	p.Targets = append(p.Targets, t)
	return nil
}

// volumeFor returns the volume that replaces a disk. That is the one named by --map, or else the
// base name of the disk's path, without a protocol at the front and without a known file extension.
func volumeFor(where string, volumes map[string]string) string {
	_, file, ok := strings.Cut(where, ":")
	if !ok {
		file = where
	}
	for _, known := range []string{where, file} {
		if v := volumes[known]; v != "" {
			return v
		}
	}
	base := path.Base(file)
	for _, ending := range []string{".img", ".raw", ".bin"} {
		base = strings.TrimSuffix(base, ending)
	}
	return base
}

func iscsiImport(r *console.Remote) *cobra.Command {
	var pairs []string
	var dry bool
	cmd := &cobra.Command{
		Use: "import FILE", Short: "Import the targets of a gotgt configuration", Args: cobra.ExactArgs(1),
		Long: `Import the targets of a gotgt configuration (~/.gotgt/config.json): their names and
LUNs. gotgt has no access control, so the new targets allow any initiator; 'firn iscsi
acl' changes that. Data is not copied. Each LUN becomes an existing volume: the one with
the base name of its disk (without .img, .raw or .bin), or the one given by --map.
Settings that are not imported are listed.

If a target exists already or a volume is missing, nothing is changed.`,
		Example: "  firn iscsi import ~/.gotgt/config.json --dry-run\n  firn iscsi import config.json --map /var/tmp/disk.img=db",
		RunE: func(cmd *cobra.Command, args []string) error {
			volumes := map[string]string{}
			for _, pair := range pairs {
				where, volume, ok := cutLast(pair, "=")
				if !ok || where == "" || volume == "" {
					return block.Errorf(block.Invalid, "--map %q: write it as PATH=VOLUME", pair)
				}
				volumes[where] = volume
			}
			p, err := readPlan(args[0], volumes)
			if err != nil {
				return err
			}
			p.DryRun = dry
			err = r.Dial(cmd.Context(), "importing", func(ctx context.Context, conn *grpc.ClientConn) error {
				if err := p.check(ctx, conn); err != nil || dry {
					return err
				}
				return p.run(ctx, api.NewISCSIAdminClient(conn))
			})
			if err != nil {
				return err
			}
			return r.Print(p, p.write)
		},
	}
	cmd.Flags().StringArrayVar(&pairs, "map", nil, "PATH=VOLUME: use VOLUME for the disk at PATH; may be repeated")
	cmd.Flags().BoolVar(&dry, "dry-run", false, "only check, and show what would be imported")
	console.FlagOnly(cmd, "map", "dry-run")
	return cmd
}

// check returns the reason why the plan cannot be carried out, or nil.
func (p *importPlan) check(ctx context.Context, conn *grpc.ClientConn) error {
	volumes, err := api.NewAdminClient(conn).ListVolumes(ctx, &api.ListVolumesRequest{})
	if err != nil {
		return err
	}
	targets, err := api.NewISCSIAdminClient(conn).ListTargets(ctx, &api.ListTargetsRequest{})
	if err != nil {
		return err
	}
	for _, t := range p.Targets {
		if slices.ContainsFunc(targets.Targets, func(o *api.ISCSITarget) bool { return o.Name == t.Name }) {
			return api.ToStatus(block.Errorf(block.Exists,
				"there is a target %q already: remove it, or take it out of the file", t.Name))
		}
		if len(t.LUNs) > meta.MaxTargetLUNs {
			return api.ToStatus(block.Errorf(block.NoSpace, "target %q has %d LUNs, at most %d are possible",
				t.Name, len(t.LUNs), meta.MaxTargetLUNs))
		}
		for i, l := range t.LUNs {
			if !slices.ContainsFunc(volumes.Volumes,
				func(v *api.Volume) bool { return strings.EqualFold(v.Name, l.Volume) }) {
				return api.ToStatus(block.Errorf(block.NotFound,
					"target %q: LUN %d is %s, and there is no volume %q: create it, or name another with --map %s=VOLUME",
					t.Name, l.LUN, l.Path, l.Volume, l.Path))
			}
			if j := slices.IndexFunc(t.LUNs[:i],
				func(o lunImport) bool { return strings.EqualFold(o.Volume, l.Volume) }); j >= 0 {
				return api.ToStatus(block.Errorf(block.Invalid,
					"target %q: LUNs %d and %d would both be volume %q: name another for one with --map",
					t.Name, t.LUNs[j].LUN, l.LUN, l.Volume))
			}
		}
	}
	return nil
}

// run creates the targets. Each one admits initiators only when it has all of its LUNs.
func (p *importPlan) run(ctx context.Context, rpc api.ISCSIAdminClient) error {
	for _, t := range p.Targets {
		_, err := rpc.CreateTarget(ctx, &api.CreateTargetRequest{Name: t.Name})
		for _, l := range t.LUNs {
			if err == nil {
				_, err = rpc.AddLUN(ctx, &api.AddLUNRequest{Target: t.Name, Volume: l.Volume, Number: &l.LUN})
			}
		}
		if err == nil {
			_, err = rpc.AddRule(ctx, &api.AddRuleRequest{Target: t.Name, Rule: &api.ISCSIRule{}})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// cutLast is like strings.Cut, but cuts around the last sep.
func cutLast(s, sep string) (before, after string, ok bool) {
	i := strings.LastIndex(s, sep)
	if i < 0 {
		return s, "", false
	}
	return s[:i], s[i+len(sep):], true
}

func readPlan(name string, volumes map[string]string) (*importPlan, error) {
	text, err := textfile.Read(name)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "configuration to import")
	}
	p, err := planGotgt(text, volumes)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "%s", name)
	}
	return p, nil
}

func (p *importPlan) write(w io.Writer) {
	for _, t := range p.Targets {
		fmt.Fprintf(w, "%s\n", t.Name)
		for _, l := range t.LUNs {
			fmt.Fprintf(w, "  LUN %d: volume %s, in the place of %s\n", l.LUN, l.Volume, l.Path)
		}
	}
	for _, what := range p.Left {
		fmt.Fprintf(w, "left out: %s\n", what)
	}
	if n := len(p.Targets); p.DryRun {
		fmt.Fprintf(w, "%d %s would be made; nothing was changed\n", n, textfmt.Plural(n, "target"))
	} else {
		fmt.Fprintf(w, "%d %s made, open to any initiator: firn iscsi acl ls\n", n, textfmt.Plural(n, "target"))
	}
}
