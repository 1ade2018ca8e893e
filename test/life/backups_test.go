//go:build e2e || system || long

package life

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// condition says what can be got from a backup.
type condition int

const (
	whole  condition = iota
	rotten           // an object has the right size, but wrong bytes: only reading it shows that
	broken           // something is missing, has the wrong size, or a table or the manifest is damaged
)

// backup is a backup whose manifest is or was in the store. The test reads backups by itself, as
// docs/internals/format/backup.md describes them, so that it knows their condition whatever Firn says.
type backup struct {
	id, volume, name string // name is that of the volume
	manifest         string
	taken            time.Time
	step             int // that made it: the true order of backups
	data             content

	condition condition
	objects   []string // the tables, and the objects of which a block counts
	covered   string   // an object below one of its own, of which no block counts
	listed    bool     // it has its manifest, and no note in removed/
	lost      bool     // the store has lost its manifest
	known     bool     // the cluster must know it as the last backup of its volume
	graced    bool     // it has been removed less than a day ago
}

func (b *backup) String() string { return fmt.Sprintf("the backup of %s from step %d", b.name, b.step) }

type manifest struct {
	ID, Volume, Name string
	Taken            time.Time
	Size             int64 `json:"size_bytes"`
	Tables           []struct{ SHA256 string }
}

func readManifest(o *object) (m manifest, ok bool) {
	if o == nil {
		return m, false
	}
	line, sum, _ := bytes.Cut(o.data, []byte("\n"))
	return m, string(sum) == fmt.Sprintf("%x\n", sha256.Sum256(line)) && json.Unmarshal(line, &m) == nil
}

// decoded is an object of a backup: which blocks of its chunk it has, and their stamps. It is nil for a rotten one.
type decoded map[int][]uint32

const blockSectors = block.Size / sector

func (w *world) decodeObject(o *object) decoded {
	if d, ok := w.decoded[o]; ok {
		return d
	}
	var d decoded
	if chunk, err := tier.Decode(o.data); err == nil {
		d = decoded{}
		first := int(chunk.Chunk) * block.BlocksPerChunk
		im, data := make(image, (first+block.BlocksPerChunk)*blockSectors), chunk.Data
		for _, run := range chunk.Runs {
			from := first + int(run.Block)
			for i := from; i < from+int(run.Count); i, data = i+1, data[block.Size:] {
				im.take(int64(i)*block.Size, data[:block.Size])
				d[i] = im[i*blockSectors:][:blockSectors]
			}
		}
	}
	w.decoded[o] = d
	return d
}

// sharedFormat is that of tables which can name the objects of other volumes.
const sharedFormat = 3

// isGuard reports whether an object is there only to stop older builds.
func isGuard(name string) bool { return strings.Contains(name, "/99991231T") }

// inspect reads a backup, and notes its condition. Volumes are small, so they have one table at most.
func (w *world) inspect(b *backup, objects map[string]*object) image {
	b.condition, b.objects, b.covered = broken, nil, ""
	m, ok := readManifest(objects[b.manifest])
	if !ok {
		return nil
	}
	im := make(image, m.Size/sector)
	if len(m.Tables) == 0 {
		b.condition = whole
		return im
	}
	folder := w.backupDir() + "volume-" + b.volume + "/0/"
	table := objects[folder+"table-"+b.id]
	if table == nil || fmt.Sprintf("%x", sha256.Sum256(table.data)) != m.Tables[0].SHA256 {
		return nil
	}
	b.condition, b.objects = whole, []string{folder + "table-" + b.id}
	le := binary.LittleEndian
	ids, perID, perObject := table.data[16:], 16, 10
	if le.Uint16(table.data[4:]) == sharedFormat {
		perID, perObject = 32, 12
	}
	p := ids[perID*int(le.Uint32(table.data[8:])):]
	for chunk := range le.Uint32(table.data[12:]) {
		found := map[int]bool{}
		count, own := p[0], false
		for p = p[1:]; count > 0; count, p = count-1, p[perObject:] {
			id := ids[perID*int(le.Uint16(p)):][:perID]
			var lender block.VolumeID
			name := fmt.Sprintf("%s%d-%v", folder, chunk, block.VolumeID(id[:16]))
			if copy(lender[:], id[16:]); !lender.IsZero() {
				name = strings.Replace(name, b.volume, lender.String(), 1)
			}
			o, before := objects[name], len(found)
			if o == nil || len(o.data) != int(le.Uint32(p[perObject-8:])) {
				b.condition = broken
				continue
			}
			blocks := w.decodeObject(o)
			if blocks == nil {
				b.condition = max(b.condition, rotten)
			}
			for i, stamps := range blocks {
				if !found[i] && i*blockSectors < len(im) {
					copy(im[i*blockSectors:], stamps)
				}
				found[i] = true
			}
			if own = own || strings.HasSuffix(name, b.id); len(found) > before {
				b.objects = append(b.objects, name)
			} else if own {
				b.covered = name
			}
		}
	}
	return im
}

// survey brings the backups up to date with the store. It returns copies of them as they were, and the new ones.
func (w *world) survey() (before []backup, made []*backup) {
	objects := w.backupObjects()
	names := slices.Sorted(maps.Keys(objects))
	for _, b := range w.backups {
		before = append(before, *b)
	}
	for _, name := range names {
		if !strings.Contains(name, "/manifests/") || isGuard(name) ||
			find(w.backups, func(b *backup) bool { return b.manifest == name }) != nil {
			continue
		}
		m, ok := readManifest(objects[name])
		if !ok {
			w.fail(badBackup, "%s is no manifest", name)
		}
		made = append(made, &backup{id: m.ID, volume: m.Volume, name: m.Name, manifest: name, taken: m.Taken,
			step: w.number, data: append(heldBy(w.during, m.Volume), heldBy([]*model{w.model}, m.Volume)...)})
	}
	w.backups = append(w.backups, made...)
	for _, b := range w.backups {
		b.listed = objects[b.manifest] != nil && !slices.ContainsFunc(names, func(name string) bool {
			return strings.Contains(name, "/removed/") && strings.HasSuffix(name, b.id)
		})
		if im := w.inspect(b, objects); b.condition == whole {
			if len(b.data) == 0 {
				w.fail(wrongData, "%v is of no volume", b)
			}
			sized := filter(b.data, func(held image) bool { return len(held) == len(im) })
			if len(sized) == 0 {
				sized = b.data
			}
			if how := content(sized).differs(im); how != "" {
				w.fail(wrongData, "%v %s", b, how)
			}
			b.data = content{im}
		}
	}
	return before, made
}

// judgeBackups checks what the steps have done to the store of the backups.
func (w *world) judgeBackups(outcomes []*outcome) {
	before, made := w.survey()
	for i, was := range before {
		b := w.backups[i]
		if v := w.model.byID(b.volume); v == nil || v.trashed ||
			find(made, func(n *backup) bool { return n.volume == b.volume }) != nil {
			b.known = false
		}
		mayGo := slices.ContainsFunc(outcomes, func(o *outcome) bool { return o.unlists != nil && o.unlists(&was) })
		byPolicy := w.pruned[b.volume] && w.succeeded(b)
		switch {
		case was.condition != whole:
		case b.condition != whole && (b.listed || was.graced && !mayGo):
			w.report(backupHarmed, "%v", b)
		case was.listed && !b.listed && !mayGo && !byPolicy:
			w.report(backupRemoved, "%v", b)
		}
		if was.listed && !b.listed {
			b.known, b.graced = false, true
		}
		for _, o := range outcomes {
			b.known = b.known && !(o.dismisses && o.subject.id == b.volume)
			b.graced = b.graced && (o.graces || o.unlists == nil || !o.unlists(&was))
		}
	}
}

// succeeded reports whether another backup of the volume can take the place of b, as far as a listing shows.
func (w *world) succeeded(b *backup) bool {
	return slices.ContainsFunc(w.backups, func(n *backup) bool {
		return n.volume == b.volume && n.id != b.id && n.step >= b.step && n.condition != broken
	})
}

const day = 24 * time.Hour

// passDays plans that everything in the store of the backups becomes older, but for the dates of the backups.
func (w *world) passDays(n int) *step {
	return &step{text: fmt.Sprintf("(store) %d days pass", n),
		do: func() error { return w.age(time.Duration(n) * day) }}
}

func (w *world) age(by time.Duration) error {
	const stamp = "20060102T150405Z"
	for name, o := range w.store.below(w.backupDir() + "volume-") {
		was := name
		i := strings.LastIndex(name, "/") + 1
		date, rest, _ := strings.Cut(name[i:], "-")
		if at, err := time.Parse(stamp, date); err == nil && !isGuard(name) &&
			!strings.HasSuffix(name[:i], "/manifests/") {
			name = name[:i] + at.Add(-by).Format(stamp) + "-" + rest
		}
		older := &object{o.data, o.stored.Add(-by)}
		if d, ok := w.decoded[o]; ok {
			w.decoded[older] = d
		}
		w.store.replace(was, name, older)
	}
	for _, b := range w.backups {
		b.graced = false
	}
	w.agedAt = w.number
	return nil
}
