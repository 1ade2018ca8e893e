package server

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/server/etcd"
)

// upState is the content of up.json, which describes the data folder of `firn up`.
type upState struct {
	Format int `json:"format"`
	// Nodes is the number of node folders.
	Nodes int `json:"nodes"`
	// Dir is the id that identifies the data folder in the catalog's owner keys (F3).
	Dir string `json:"folder"`
	// Disks are those of the last --disk.
	Disks []upDisk `json:"disks,omitempty"`
	// Member means that the server has invited or joined others.
	Member bool `json:"member,omitzero"`
}

type upDisk struct {
	Dir           string `json:"folder"`
	CapacityBytes int64  `json:"capacity,omitzero"`
}

const (
	// upFormat is written only if there are Disks, or for a Member. Older builds refuse it.
	upFormat   = 2
	upName     = "up.json"
	maxUpBytes = 64 << 10
	// maxUpNodes bounds --nodes. More nodes on one machine would show nothing new.
	maxUpNodes = 16
)

// openUpState reads up.json, or prepares a new state. It raises upState.Nodes to nodes; save writes the result.
// If nodes is 0, an existing folder keeps its number of nodes, and a new folder gets one node.
func openUpState(disk vfs.FS, dir string, nodes int) (upState, error) {
	path := filepath.Join(dir, upName)
	s := upState{Format: 1}
	text, err := vfs.ReadFile(disk, path, maxUpBytes)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		s.Dir = block.FormatUUID(block.NewUUID())
	case err != nil:
		return s, err
	default:
		if err := json.Unmarshal(text, &s); err != nil || s.Nodes < 1 {
			return s, block.Errorf(block.Corrupt, "%s does not say how many nodes there are: %v", path, err)
		}
		if s.Format > upFormat {
			return s, block.Errorf(block.Unsupported, "%s was written by a newer firn (format %d)", path, s.Format)
		}
	}
	if nodes == 0 {
		nodes = max(1, s.Nodes)
	}
	if nodes < s.Nodes {
		return s, block.Errorf(block.Invalid,
			"the folder %s holds %d nodes, --nodes %d would leave some of their data behind; give --nodes %d, or nothing",
			dir, s.Nodes, nodes, s.Nodes)
	}
	s.Nodes = nodes
	return s, nil
}

// setDisks replaces the disks by those of --disk, if there are any.
func (s *upState) setDisks(disks []node.DiskConfig) error {
	if len(disks) > 0 {
		s.Disks = nil
	}
	for _, d := range disks {
		dir, err := filepath.Abs(d.Dir)
		if err != nil {
			return err
		}
		s.Disks = append(s.Disks, upDisk{dir, d.CapacityBytes})
	}
	return nil
}

// disksOf returns the disks of each node. Those of --disk belong to the first one, which also keeps its folder in dir
// if it has one.
func (s upState) disksOf(dir string, capacityBytes int64) [][]node.DiskConfig {
	out := make([][]node.DiskConfig, s.Nodes)
	for i := range out {
		out[i] = []node.DiskConfig{{Dir: filepath.Join(dir, nodeDir(i)), CapacityBytes: capacityBytes,
			Sharing: s.Nodes}}
	}
	if own, _ := filepath.Abs(out[0][0].Dir); len(s.Disks) > 0 &&
		(daemon.Missing(own) || slices.ContainsFunc(s.Disks, func(d upDisk) bool { return d.Dir == own })) {
		out[0] = nil
	}
	for _, d := range s.Disks {
		out[0] = append(out[0], node.DiskConfig{Dir: d.Dir, CapacityBytes: cmp.Or(d.CapacityBytes, capacityBytes)})
	}
	return out
}

// save durably writes up.json, unless the file already has this content: a full file system must
// not prevent a restart. Call save after all nodes were opened, because later starts refuse a
// smaller number of nodes. Call it before any node joins the cluster, because nodes that have
// joined are given data.
func (s upState) save(disk vfs.FS, dir string) error {
	if s.Member || len(s.Disks) > 0 {
		s.Format = upFormat
	}
	text, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return err
	}
	text, path := append(text, '\n'), filepath.Join(dir, upName)
	if was, err := vfs.ReadFile(disk, path, maxUpBytes); err == nil && bytes.Equal(was, text) {
		return nil // there may be no space to write it again
	}
	return vfs.WriteFileAtomic(disk, path, text)
}

// dirID returns the id that identifies a data folder in the catalog's owner keys. It creates the id if there
// is none.
func dirID(dir string) (string, error) {
	disk := vfs.NewOS()
	path := filepath.Join(dir, "folder.id")
	text, err := vfs.ReadFile(disk, path, maxUpBytes)
	if errors.Is(err, fs.ErrNotExist) {
		text = []byte(block.FormatUUID(block.NewUUID()))
		err = vfs.WriteFileAtomic(disk, path, text)
	}
	if err != nil {
		return "", err
	}
	id := strings.TrimSpace(string(text))
	if _, err := block.ParseUUID(id); err != nil {
		return "", block.Wrap(block.Corrupt, err, "%s", path)
	}
	return id, nil
}

const (
	// newNodeBytes is the space that a new node takes before any data are written.
	newNodeBytes = 4 * 64 << 20
	// NewUpBytes is the space that `firn up` with one node takes before any data are written.
	NewUpBytes = etcd.NewBytes + newNodeBytes
)

// beginAnew prepares the folder of `firn up` if no earlier start has completed. It checks that there is
// enough space, and removes an etcd that was left unfinished. It recognizes such a folder by its missing
// files: a node's folder is created before up.json, and up.json before any data.
func beginAnew(disk vfs.FS, dir string, state upState) error {
	for _, d := range state.Disks {
		if _, err := seglog.Load(disk, d.Dir); err == nil {
			return nil
		}
	}
	for _, made := range []string{upName, nodeDir(0)} {
		if _, err := disk.Stat(filepath.Join(dir, made)); err == nil || block.KindOf(err) != block.NotFound {
			return err
		}
	}
	if err := disk.RemoveAll(filepath.Join(dir, "etcd")); err != nil {
		return err
	}
	needed := int64(etcd.NewBytes + state.Nodes*newNodeBytes)
	if sp, err := disk.Space(dir); err != nil {
		return err
	} else if sp.FreeBytes < needed {
		return block.Errorf(block.NoSpace,
			"the file system of %s has %s free, and a start with %d %s takes %s before anything is stored: make room, or name another folder with --data",
			textfmt.Quote(dir), units.FormatSize(sp.FreeBytes), state.Nodes, textfmt.Plural(state.Nodes, "node"),
			units.FormatSize(needed))
	}
	return nil
}

// anewName is the name of a marker file in etcd's folder. While the file exists, the catalog is being
// rebuilt: etcd still lacks volumes or groups that are recorded on the disks.
const anewName = "rebuilding"

// formerCluster returns the id of the cluster that the nodes' disks belong to, or a new id. If the disks exist
// but etcd's files do not, the groups rebuild the catalog (decision 13). The result anew is then true, at this
// start and at every later one, until the function rebuilt removes the marker file.
func formerCluster(disk vfs.FS, dir string, disks []node.DiskConfig) (id block.ClusterID, anew bool, err error) {
	known := false
	for _, d := range disks {
		if sb, err := seglog.Load(disk, d.Dir); err == nil {
			id, known = sb.Cluster, true
			break
		}
	}
	if !known {
		return block.NewUUID(), false, nil
	}
	etcd := filepath.Join(dir, "etcd")
	mark := filepath.Join(etcd, anewName)
	if _, err := disk.Stat(mark); err == nil {
		return id, true, nil
	}
	if _, err := disk.Stat(filepath.Join(etcd, "member")); err == nil || block.KindOf(err) != block.NotFound {
		return id, false, err
	}
	if err := disk.MkdirAll(etcd); err != nil {
		return id, false, err
	}
	return id, true, vfs.WriteFileAtomic(disk, mark, nil)
}

// rebuilt records that the groups have finished rebuilding the catalog in etcd.
func rebuilt(disk vfs.FS, dir string) error {
	return disk.Remove(filepath.Join(dir, "etcd", anewName))
}

// joinedName marks a disk of a server that has others, in case its data folder is lost (M4).
const joinedName = "joined"

// markJoined marks the folders that are disks of the cluster.
func markJoined(disk vfs.FS, disks []node.DiskConfig, cluster block.ClusterID) (failed error) {
	for _, d := range disks {
		mark := filepath.Join(d.Dir, joinedName)
		_, unmarked := disk.Stat(mark)
		if sb, err := seglog.Load(disk, d.Dir); err == nil && sb.Cluster == cluster && unmarked != nil {
			failed = errors.Join(failed, vfs.WriteFileAtomic(disk, mark, nil))
		}
	}
	return failed
}

// checkNotJoined keeps a single server from beginning a second cluster on the disks of a member.
func checkNotJoined(disk vfs.FS, disks []node.DiskConfig) error {
	for _, d := range disks {
		mark := filepath.Join(d.Dir, joinedName)
		if _, err := disk.Stat(mark); err == nil && vfs.MountOf(disk, mark) != nil {
			return block.Errorf(block.Denied,
				"%s is a disk of a server in a cluster: start it with that server's --data, or destroy all that it holds with `firn disk wipe`",
				d.Dir)
		} else if err == nil {
			return block.Errorf(block.Denied,
				"%s is a disk of a server in a cluster: start it with that server's --data, or move its contents away to begin anew; if that cluster never had a second server, remove %s instead",
				d.Dir, mark)
		}
	}
	return nil
}
