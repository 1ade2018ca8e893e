package device

import (
	"encoding/json"
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
)

// notes is the folder in which a node remembers its devices.
type notes string

// note describes the device that a name stood for when the node last ran.
type note struct {
	ID       block.DiskID `json:"id"`
	Sequence uint64       `json:"sequence"`
	Size     int64        `json:"size"`
}

const maxNoteBytes = 4096

func (n notes) path(name string) string {
	name, _ = filepath.Abs(name)
	return filepath.Join(string(n), url.PathEscape(name)+".json")
}

// notesIn returns dirs, where `firn up` keeps its notes, and their subfolders, where each `firn node` does.
func notesIn(dirs ...string) (all []notes) {
	for _, dir := range dirs {
		all = append(all, notes(dir))
		nodes, _ := os.ReadDir(dir) // there are none before the first start
		for _, sub := range nodes {
			if sub.IsDir() {
				all = append(all, notes(filepath.Join(dir, sub.Name())))
			}
		}
	}
	return all
}

// marks returns the vfs.Mount.Notes of a device.
func (n notes) marks(id block.DiskID) string { return filepath.Join(string(n), block.FormatUUID(id)) }

// knows reports whether a device has a note, under any name.
func (n notes) knows(id block.DiskID) bool {
	return slices.ContainsFunc(n.names(), func(name string) bool {
		was, err := n.read(name)
		return err == nil && was != nil && was.ID == id
	})
}

// names returns the names that have a note.
func (n notes) names() (all []string) {
	files, _ := os.ReadDir(string(n)) // there are none before the first start
	for _, f := range files {
		escaped, isNote := strings.CutSuffix(f.Name(), ".json")
		if name, err := url.PathUnescape(escaped); isNote && err == nil {
			all = append(all, name)
		}
	}
	return all
}

func (n notes) prepare() error {
	err := vfs.NewOS().MkdirAll(string(n))
	if err == nil {
		err = unix.Access(string(n), unix.W_OK)
	}
	if err != nil {
		return block.Errorf(block.Denied,
			"cannot keep notes about devices in %s (%v): make it writable, or give `firn node` other --notes", n, err)
	}
	return nil
}

// read returns nil if there is no note.
func (n notes) read(name string) (was *note, err error) {
	if _, err := os.Lstat(n.path(name)); err != nil {
		return nil, nil // prepare refuses a folder that cannot be used
	}
	text, err := vfs.ReadFile(vfs.NewOS(), n.path(name), maxNoteBytes)
	if err == nil {
		err = json.Unmarshal(text, &was)
	}
	if err != nil {
		return nil, block.Errorf(block.Corrupt, "cannot read %s (%v): check that %s is the right device, and remove that note",
			n.path(name), err, name)
	}
	return was, nil
}

func (n notes) write(name string, now note) error {
	text, err := json.Marshal(now)
	if err != nil {
		return err
	}
	return vfs.WriteFileAtomic(vfs.NewOS(), n.path(name), text)
}

// sighting is what a path leads to.
type sighting struct {
	path    string
	number  uint64 // of the device; 0 if there is none
	content rawfs.Content
	err     error
}

func look(path string) sighting {
	s := sighting{path: path}
	dev, err := open(path, vfs.ReadOnly)
	if s.err = err; errors.Is(err, block.NotFound) {
		s.err = block.Errorf(block.Unavailable, "the device %s is missing: `ls -l /dev/disk/by-id` lists them", path)
	}
	if err != nil {
		return s
	}
	defer dev.Close()
	var st unix.Stat_t
	if err = unix.Stat(path, &st); err == nil {
		s.number = uint64(st.Rdev)
		s.content, err = rawfs.Probe(dev)
	}
	if err != nil {
		s.err = block.Wrap(block.KindOf(err), err, "%s cannot be used, and was not changed", path)
	}
	return s
}

// is reports whether this is the device of a note. A lower sequence means an old copy, whose replicas have
// forgotten votes and writes.
func (s sighting) is(n *note) bool {
	return s.err == nil && s.content.Formatted && s.content.ID == n.ID && s.content.Sequence >= n.Sequence
}

// target is the device that a name of --disk stands for.
type target struct {
	name string
	sighting
	known bool // it is the device of the name's note
}

// resolve finds the device for each of the disks that is no folder.
func (n notes) resolve(disks []string) (targets []target) {
	var given []sighting
	for _, name := range disks {
		name = filepath.Clean(name)
		_, missing := os.Stat(name)
		if _, unknown := os.Lstat(n.path(name)); Is(name) || missing != nil && unknown == nil {
			given = append(given, look(name))
		}
	}
	for _, s := range given {
		targets = append(targets, n.follow(s, given))
	}
	for i := range targets {
		t := &targets[i]
		for k, o := range targets {
			first := o.known && !t.known || o.known == t.known && k < i
			if first && t.err == nil && o.err == nil &&
				(o.number == t.number || t.content.Formatted && o.content.ID == t.content.ID) {
				t.err = block.Errorf(block.Invalid,
					"%s is the disk that the node has as %s, or a copy of it: give each disk once, by its name in /dev/disk/by-id",
					t.name, o.name)
			}
		}
	}
	return targets
}

// follow returns the device that a name stood for, wherever it is now. Failing that, it returns the one at the name.
func (n notes) follow(at sighting, given []sighting) target {
	t := target{name: at.path, sighting: at}
	was, err := n.read(t.name)
	if err != nil {
		t.err = err
	}
	if t.known = was != nil && at.is(was); t.known || was == nil {
		return t
	}
	var found []sighting
	for _, s := range append(search(t.name, was.Size), given...) {
		if s.is(was) && !slices.ContainsFunc(found, func(o sighting) bool { return o.number == s.number }) {
			found = append(found, s)
		}
	}
	switch c := at.content; {
	case len(found) == 1:
		t.sighting, t.known = found[0], true
	case len(found) > 1:
		t.err = block.Errorf(block.Invalid, "both %s and %s look like the disk that was %s: give the right one as --disk",
			found[0].path, found[1].path, t.name)
	case t.err == nil && c.Formatted && c.ID == was.ID:
		t.err = block.Errorf(block.Denied,
			"%s is an old copy of its disk, or has lost writes: connect the right device; to go on without the later writes, remove %s",
			t.name, n.path(t.name))
	case t.err == nil && !c.Formatted && c.Foreign == "" && !c.Wiped:
		t.err = block.Errorf(block.Unavailable,
			"%s looks blank, and the disk that had this name is missing: connect that one; if this device replaces it, give up all that it may hold with `firn disk wipe %s`",
			t.name, textfmt.Quote(t.name))
	}
	return t
}

// drawnName matches the names that the kernel hands out in the order in which devices appear.
var drawnName = regexp.MustCompile(`^/dev/(?:(nvme|mmcblk|pmem|md|loop)\d[\dnp]*|(sd|vd|xvd)[a-z]{1,3}\d*)$`)

// search looks at the devices that may have had a name before the last boot: those of the same driver and size.
// A name that is not drawn stays with its disk, so whatever else looks like that disk is a copy.
func search(was string, size int64) (all []sighting) {
	driver := drawnName.FindStringSubmatch(was)
	if driver == nil {
		return nil
	}
	files, _ := filepath.Glob("/sys/class/block/" + driver[1] + driver[2] + "*/size") // the pattern is valid
	for _, file := range files {
		name := filepath.Base(filepath.Dir(file))
		sectors, _ := os.ReadFile(file) // a device that has just gone matches nothing
		if size > 0 && strings.TrimSpace(string(sectors)) == strconv.FormatInt(size/512, 10) {
			all = append(all, look("/dev/"+name))
		}
	}
	return all
}
