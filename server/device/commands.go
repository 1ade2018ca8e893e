package device

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"path"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
	"firn.io/firn/nbd/attach"
)

// The states of a Report. They are part of the JSON.
const (
	Blank   = "blank"
	Firn    = "firn"
	Foreign = "foreign"
)

// Report describes a device, as --json shows it.
type Report struct {
	Device    string `json:"device"`
	SizeBytes int64  `json:"size_bytes"`
	State     string `json:"state"`
	Holds     string `json:"holds"`
	InUse     string `json:"in_use,omitzero"`

	// The rest is set only in the state Firn.
	Format    int    `json:"format,omitzero"`
	Cluster   string `json:"cluster,omitzero"`
	Node      uint32 `json:"node,omitzero"`
	Disk      string `json:"disk,omitzero"`
	Created   string `json:"created,omitzero"`
	FreeBytes int64  `json:"free_bytes,omitzero"`
	MaxBytes  int64  `json:"max_bytes,omitzero"`
	// Damaged counts the blocks of superblock and journal that are good in only one copy.
	Damaged int    `json:"damaged_blocks"`
	Files   []File `json:"files,omitzero"`

	// Failed means that the device or a note marks the disk as failed. Noted means that its node's notes were found.
	Failed, Noted bool `json:"-"`
}

// File is a file on a device.
type File struct {
	Name  string `json:"name"`
	Bytes int64  `json:"bytes"`
	// Offset is where the file begins on the device.
	Offset int64 `json:"offset"`
}

// Inspect reads a device, also while a node uses it. It changes nothing. It looks for notes about the device in
// notesDirs and in their subfolders.
func Inspect(name string, notesDirs ...string) (Report, error) {
	name = path.Clean(name)
	dev, err := open(name, vfs.ReadOnly)
	if err != nil {
		return Report{}, err
	}
	defer dev.Close()
	r, err := describe(dev, name, notesDirs...)
	why, _ := attach.PathInUse(name) // it needs no more rights than the open above
	r.InUse = useOf(why)
	return r, err
}

func describe(dev vfs.Device, name string, notesDirs ...string) (Report, error) {
	c, err := rawfs.Probe(dev)
	r := Report{Device: name, SizeBytes: c.Size, State: Blank, Holds: "only zeros in its first and last MiB"}
	switch {
	case err != nil:
		return r, block.Wrap(block.KindOf(err), err, "%s", name)
	case c.Foreign != "":
		r.State, r.Holds = Foreign, c.Foreign
		return r, nil
	case !c.Formatted:
		return r, nil
	}
	fs, err := rawfs.Open(dev, name, c.ID)
	if err != nil {
		return r, err
	}
	st := fs.Status()
	r.State, r.Holds = Firn, "a disk of Firn that belongs to no cluster"
	r.Format, r.Damaged, r.MaxBytes = rawfs.Format, st.Damaged, st.MaxBytes
	if sb, err := seglog.Load(fs, name); err == nil {
		r.Cluster, r.Node, r.Disk, r.Created = sb.Cluster.String(), uint32(sb.Node), sb.Disk.String(), sb.Created
		r.Holds = fmt.Sprintf("disk %s of node %d in cluster %s", r.Disk, r.Node, r.Cluster)
		r.addFailure(fs, sb, notesDirs)
	} else if !errors.Is(err, block.NotFound) {
		return r, err
	}
	space, err := fs.Space(name)
	r.FreeBytes = space.FreeBytes
	err = errors.Join(err, r.addFiles(fs, ""))
	return r, err
}

// addFailure looks for a mark of failure. A device that took no more writes is marked only in its node's notes.
func (r *Report) addFailure(fs *rawfs.FS, sb seglog.Superblock, notesDirs []string) {
	id := fs.Status().ID
	why, failed, err := seglog.FailedInside(fs, r.Device, sb)
	for _, n := range notesIn(notesDirs...) {
		if failed || err != nil {
			break
		}
		if _, closed := os.ReadDir(string(n)); closed == nil {
			why, failed, err = seglog.FailedReason(vfs.NewOS(), n.marks(id), sb)
			r.Noted = err == nil && (r.Noted || n.knows(id))
		}
	}
	switch r.Failed = failed; {
	case err != nil:
		r.Holds += fmt.Sprintf(", whose mark of failure cannot be read (%v)", err)
	case failed:
		r.Holds += ", marked as failed: " + strings.TrimPrefix(why, "disk "+r.Disk+" failed: ")
	default:
		r.Holds += ", with no mark of failure on the device"
	}
}

func (r *Report) addFiles(fs *rawfs.FS, name string) error {
	full := path.Join(r.Device, name)
	info, err := fs.Stat(full)
	if err != nil {
		return err
	}
	if !info.IsDir {
		at, _ := fs.Locate(full, 0) // an empty file lies nowhere
		r.Files = append(r.Files, File{name, info.Size, at})
		return nil
	}
	children, err := fs.List(full)
	for _, child := range children {
		err = errors.Join(err, r.addFiles(fs, path.Join(name, child)))
	}
	return err
}

// Wipe makes a device blank if confirm returns nil, unless dryRun is set. It returns what the device held. The
// device is claimed before it is described, so what goes is what confirm was shown (O2).
func Wipe(name string, dryRun bool, confirm func(Report) error) (Report, error) {
	name = path.Clean(name)
	dev, err := claim(name)
	if errors.Is(err, block.Busy) && look(name).content.Formatted {
		return Report{}, block.Errorf(block.Busy,
			"%v; it holds a disk of Firn: stop its node first, which keeps even a failed device open", err)
	} else if err != nil {
		return Report{}, err
	}
	defer dev.Close()
	r, err := describe(dev, name)
	if err != nil {
		r.State, r.Holds = Foreign, fmt.Sprintf("data that cannot be read (%v)", err)
	}
	if err := checkSize(name, r.SizeBytes); err != nil {
		return r, err
	}
	if err := confirm(r); err != nil || dryRun {
		return r, err
	}
	if err := rawfs.Wipe(dev); err != nil {
		return r, block.Wrap(block.KindOf(err), err, "wipe %s", name)
	}
	dev.RereadPartitions()
	return r, nil
}

// Grant makes a user the owner of the devices among disks, and returns their paths. It follows the notes in
// notesDir and in its subfolders. It refuses devices that are neither Firn's, nor blank and unused. It ignores
// names outside /dev, which that user may be able to turn into links to anything. Without disks, it grants those
// that `firn up` has notes of, but no blank device, since that user writes the notes.
func Grant(owner string, disks []string, notesDir string) (granted []string, failed error) {
	u, err := user.Lookup(owner)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "find the user")
	}
	uid, err := strconv.Atoi(u.Uid)
	if err != nil {
		return nil, err
	}
	remembered := len(disks) == 0
	if remembered {
		disks = notes(notesDir).names()
	}
	disks = slices.DeleteFunc(slices.Clone(disks), func(name string) bool { return !inDev(name) })
	var targets []target
	for _, n := range notesIn(notesDir) {
		targets = append(targets, n.resolve(disks)...)
	}
	granted = []string{}
	for _, t := range preferKnown(targets) {
		if remembered && (!t.known || t.err != nil) { // a note outlives its disk
			continue
		}
		err := t.mayGrant()
		if err == nil {
			err = os.Chown(t.path, uid, -1)
		}
		if err == nil {
			granted = append(granted, t.path)
		}
		failed = errors.Join(failed, err)
	}
	return granted, failed
}

// preferKnown returns, for each name, the devices that notes lead to, or else its last target.
func preferKnown(targets []target) (out []target) {
	known, last := map[string]bool{}, map[string]int{}
	for i, t := range targets {
		known[t.name], last[t.name] = known[t.name] || t.known, i
	}
	for i, t := range targets {
		if t.known || !known[t.name] && last[t.name] == i {
			out = append(out, t)
		}
	}
	return out
}

func (t target) mayGrant() error {
	switch {
	case t.err != nil || t.content.Formatted:
		return t.err
	case t.content.Foreign != "":
		return t.content.Refusal(t.path)
	}
	dev, err := claim(t.path)
	if err != nil {
		return err
	}
	return dev.Close()
}
