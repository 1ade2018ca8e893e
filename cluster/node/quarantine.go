package node

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"path"
	"strconv"
	"strings"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// quarantineName is the file that lists the replicas on a disk that must take no further part in
// anything. It has one line per replica, with group, replica id and reason, and a last line with
// the CRC32C of everything before it.
//
// Replicas that were found damaged must stay closed when their node starts, even before the node has
// heard from the catalog (L4). Replicas that were removed must never be created again, although a catalog restored
// from a backup may order them (C1). Replica ids of a group only increase, so the file keeps just the highest
// removed id of each group, and that entry bars all lower ids too.
//
// A node records a replica in this file before it tells the catalog. So the file may list replicas
// that the catalog does not know about yet. The catalog therefore cannot stand in for the file, and a disk whose
// file cannot be read is not used.
const (
	quarantineName     = "quarantine"
	maxQuarantineBytes = 1 << 20
	maxReasonBytes     = 200
	removedReason      = "it was removed"
	// maxRemovedGroups bounds the groups for which the file lists a removed replica. Once the oldest
	// entries are dropped, a store restored from a very old backup could order such a replica again.
	maxRemovedGroups = 10000
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// quarantineList is the quarantine list of a disk. The file is written after the list changes.
type quarantineList struct {
	list    map[seglog.ReplicaKey]string
	writing bool
	behind  bool // the list has changed since the current write began
	// waiting holds the callbacks to run once the current list is durable. telling holds the callbacks
	// that the write in progress covers.
	waiting, notifying []func(error)
}

// load reads the list. It blocks.
func (q *quarantineList) load(fs vfs.FS, dir string) error {
	q.list = make(map[seglog.ReplicaKey]string)
	p, err := vfs.ReadFile(fs, path.Join(dir, quarantineName), maxQuarantineBytes)
	if err == nil {
		err = q.decode(p)
	}
	if err == nil || block.KindOf(err) == block.NotFound {
		return nil
	}
	return block.Wrap(block.Corrupt, err,
		"read the file %q in %s, which lists replicas that must not open: without it the disk is not used; "+
			"bring back the file as it was, or replace the disk, and its replicas are filled from others",
		quarantineName, dir)
}

// decode adds the replicas listed in a file. If the file is not intact, it adds none and returns an
// error of kind Corrupt.
func (q *quarantineList) decode(p []byte) error {
	text, err := checkSum(quarantineName, p)
	if err != nil {
		return err
	}
	list := make(map[seglog.ReplicaKey]string)
	for line := range strings.Lines(text) {
		names, reason, told := strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
		group, id, two := strings.Cut(names, " ")
		g, gerr := strconv.ParseUint(group, 10, 64)
		r, rerr := strconv.ParseUint(id, 10, 64)
		if !told || !two || gerr != nil || rerr != nil || g == 0 || r == 0 {
			return block.Errorf(block.Corrupt, "%s: a line that names no replica: %.80q", quarantineName, line)
		}
		list[seglog.ReplicaKey{Group: block.GroupID(g), Replica: block.ReplicaID(r)}] = reason
	}
	for key, reason := range list {
		q.list[key] = reason
	}
	return nil
}

// encode returns the file's content, in the order of the replicas.
func (q *quarantineList) encode() []byte {
	var b strings.Builder
	for _, key := range sortedFunc(q.list, seglog.ReplicaKey.Compare) {
		reason := strings.ReplaceAll(q.list[key], "\n", " ")
		fmt.Fprintf(&b, "%d %d: %s\n", key.Group, key.Replica, reason[:min(len(reason), maxReasonBytes)])
	}
	b.WriteString(sumLine([]byte(b.String())))
	return []byte(b.String())
}

const sumWord = "sum "

// sumLine returns the last line of a text file: the checksum of the preceding lines p.
func sumLine(p []byte) string {
	return fmt.Sprintf("%s%08x\n", sumWord, crc32.Checksum(p, castagnoli))
}

// checkSum returns the text of a file that ends with its sumLine. Its errors are of kind Corrupt.
func checkSum(name string, p []byte) (string, error) {
	end := bytes.LastIndex(p, []byte(sumWord))
	if end < 0 || string(p[end:]) != sumLine(p[:end]) {
		return "", block.Errorf(block.Corrupt, "%s: its checksum does not match", name)
	}
	return string(p[:end]), nil
}

// put adds a replica to the list with the given reason, or takes it off the list if reason is "". It reports
// whether the list changed.
func (q *quarantineList) put(key seglog.ReplicaKey, reason string) bool {
	was, in := q.list[key]
	switch {
	case was == removedReason, in == (reason != "") && reason != removedReason:
		return false // a removal is permanent
	case reason == "":
		delete(q.list, key)
		return true
	case reason != removedReason:
		q.list[key] = reason
		return true
	}
	for other, why := range q.list {
		if other.Group != key.Group || why != removedReason {
			continue
		}
		if other.Replica > key.Replica {
			delete(q.list, key)
			return in
		}
		delete(q.list, other)
	}
	q.list[key] = removedReason
	q.forgetOldest()
	return true
}

// forgetOldest drops the oldest group's entry if the list has too many groups with removed replicas.
func (q *quarantineList) forgetOldest() {
	if len(q.list) <= maxRemovedGroups {
		return
	}
	removed, oldest := 0, seglog.ReplicaKey{Group: ^block.GroupID(0)}
	for key, why := range q.list {
		if why == removedReason {
			removed++
			if key.Group < oldest.Group {
				oldest = key
			}
		}
	}
	if removed > maxRemovedGroups {
		delete(q.list, oldest)
	}
}

// bars reports whether the replica must not be created on the disk.
func (q *quarantineList) bars(key seglog.ReplicaKey) bool {
	if _, in := q.list[key]; in {
		return true
	}
	for other, why := range q.list {
		if other.Group == key.Group && other.Replica > key.Replica && why == removedReason {
			return true
		}
	}
	return false
}

// confine adds a replica to the disk's list, or removes it if reason is "". The callback done is called once
// that is durable, or with the error that failed the disk.
func (d *disk) confine(key seglog.ReplicaKey, reason string, done func(error)) {
	q := &d.quarantine
	if q.put(key, reason) {
		q.behind = true
	} else if !q.writing && !q.behind {
		d.node.loop.Post(func() { done(d.failed) })
		return
	}
	q.waiting = append(q.waiting, done)
	d.writeQuarantine()
}

func (d *disk) writeQuarantine() {
	q, n := &d.quarantine, d.node
	switch {
	case d.failed != nil:
		q.notify(d.failed)
		return
	case q.writing || n.stopped:
		return
	case !q.behind:
		q.notify(nil)
		return
	}
	q.writing, q.behind = true, false
	q.notifying, q.waiting = append(q.notifying, q.waiting...), nil
	p, fs, name := q.encode(), n.cfg.FS, path.Join(d.cfg.Dir, quarantineName)
	var err error
	d.work(loop.DiskWrite, func() { err = vfs.WriteFileAtomic(fs, name, p) }, func() {
		q.writing = false
		switch {
		case d.failed != nil:
		case err != nil:
			d.logger().Warn("cannot save the list of replicas in quarantine; it is tried again", "err", err)
			q.behind = true
			n.loop.After(metaRetry, d.writeQuarantine)
			return
		default:
			told := q.notifying
			q.notifying = nil
			for _, done := range told {
				done(nil)
			}
		}
		d.writeQuarantine()
	})
}

// notify runs all waiting callbacks, because the list is durable or the disk has failed.
func (q *quarantineList) notify(err error) {
	told := append(q.notifying, q.waiting...)
	q.notifying, q.waiting = nil, nil
	for _, done := range told {
		done(err)
	}
}
