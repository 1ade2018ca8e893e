// Package gotgt imports the targets of a gotgt configuration into a cluster.
package gotgt

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
	"firn.io/firn/internal/textfmt"
)

// Target is a target of the configuration to import, with the volumes for its LUNs.
type Target struct {
	Name string `json:"name"`
	LUNs []LUN  `json:"luns"`
}

// LUN is a disk of a target, with the volume that takes its place.
type LUN struct {
	LUN    uint32 `json:"lun"`
	Volume string `json:"volume"`
	// Path is the path of the disk in gotgt's configuration.
	Path string `json:"path"`
}

// Plan lists what an import creates, and what it leaves out.
type Plan struct {
	Targets []Target `json:"targets"`
	Left    []string `json:"left_out"`
}

func (p *Plan) leave(format string, args ...any) {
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
func (p *Plan) rest(f fields, where string) {
	for _, name := range slices.Sorted(maps.Keys(f)) {
		p.leave("%s: %q is not known here", where, name)
	}
}

// Read is Parse for a file.
func Read(name string, volumes map[string]string) (*Plan, error) {
	text, err := textfile.Read(name)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "configuration to import")
	}
	p, err := Parse(text, volumes)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "%s", name)
	}
	return p, nil
}

// Parse reads gotgt's configuration: storages, iscsiportals and iscsitargets, or the targets of
// its older format. volumes maps paths to volumes.
func Parse(text []byte, volumes map[string]string) (*Plan, error) {
	var top fields
	if err := json.Unmarshal(text, &top); err != nil {
		return nil, block.Wrap(block.Invalid, err, "no JSON object")
	}
	p := &Plan{Targets: []Target{}, Left: []string{}}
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
func (p *Plan) storages(top fields) (map[uint64]string, error) {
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

func (p *Plan) target(name string, f fields, paths map[uint64]string, volumes map[string]string,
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
	t := Target{Name: lower, LUNs: []LUN{}}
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
		t.LUNs = append(t.LUNs, LUN{uint32(n), volumeFor(where, volumes), where})
	}
	slices.SortFunc(t.LUNs, func(a, b LUN) int { return cmp.Compare(a.LUN, b.LUN) })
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
