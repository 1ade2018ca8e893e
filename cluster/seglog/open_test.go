package seglog

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// TestFormatCutShort: after formatting is interrupted, by a crash or for lack of room, a folder is
// either as empty as before or a disk's folder. A node refuses a folder that holds anything else.
func TestFormatCutShort(t *testing.T) {
	t.Parallel()
	sb := Superblock{Disk: block.DiskID{1}, SegmentBytes: minSegmentBytes}
	for at := 0; ; at++ {
		fs := vfs.NewSim(0)
		if err := fs.MkdirAll("/d"); err != nil {
			t.Fatal(err)
		}
		calls := 0
		fs.SetRule(func(vfs.Call) error {
			if calls++; calls > at {
				return block.Errorf(block.NoSpace, "no space left on device")
			}
			return nil
		})
		err := Format(fs, "/d", sb)
		for name, fs := range map[string]*vfs.Sim{"as it is": fs, "after a crash": fs.Crash(nil)} {
			fs.SetRule(nil)
			names, lerr := fs.List("/d")
			if lerr != nil {
				t.Fatal(lerr)
			}
			if _, lerr = Load(fs, "/d"); lerr == nil {
				continue
			}
			if err == nil || block.KindOf(lerr) != block.NotFound ||
				slices.ContainsFunc(names, func(n string) bool { return !vfs.IsTemp(n) }) {
				t.Errorf("formatting that failed at call %d left, %s, %v: %v", at, name, names, lerr)
			}
		}
		if err == nil {
			return
		}
	}
}

// If the creation of a segment's file was interrupted or found no room, the file holds nothing. It
// must not need room when the log opens on a full file system.
func TestOpenInFullFileSystem(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.append(k, 11, 5, 4)
	g.run(time.Millisecond)
	g.loop.Kill()
	for id, size := range map[SegmentID]int64{10: 0, 11: 3 * block.Size} {
		f, err := g.fs.Open(segmentName(rigDir, id), vfs.Create, vfs.ClassLog)
		if err == nil {
			err = f.Allocate(0, size)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	sp, err := g.fs.Space("/")
	if err != nil {
		t.Fatal(err)
	}
	g.fs.SetCapacity(sp.TotalBytes - sp.FreeBytes)
	g.open()
	for id := SegmentID(10); id <= 11; id++ {
		if _, err := g.fs.Stat(segmentName(rigDir, id)); block.KindOf(err) != block.NotFound {
			t.Errorf("segment %d: %v", id, err)
		}
	}
}

// When the file system is full, a partly created file is removed. A failed sync of it is final,
// whatever the reason (L8).
func TestNewFileWithoutRoom(t *testing.T) {
	t.Parallel()
	for _, op := range []vfs.Op{vfs.OpSize, vfs.OpSync} {
		g := newRig(t, 1, minSegmentBytes, 40)
		g.open()
		k := ReplicaKey{1, 1}
		g.create(k)
		g.run(time.Second)
		made := g.log.filesMade()
		g.fs.SetRule(func(c vfs.Call) error {
			if c.Op == op && strings.HasSuffix(c.Name, ".seg") && c.Name > segmentName(rigDir, SegmentID(made)) {
				return block.Errorf(block.NoSpace, "no space left on device")
			}
			return nil
		})
		for i := range uint64(40) {
			if g.log.Err() == nil {
				g.append(k, 11+4*i, 5, 4)
				g.run(10 * time.Millisecond)
			}
		}
		if failed := g.log.Err() != nil; failed != (op == vfs.OpSync) {
			t.Errorf("op %d: %v", op, g.log.Err())
		}
		names, err := g.fs.List(rigDir + "/log")
		if err != nil || op == vfs.OpSize && len(names) != made {
			t.Errorf("op %d: %d files, %d have room: %v, %v", op, len(names), made, names, err)
		}
	}
}

// A batch that another build wrote in its own format is neither torn nor rotten.
func TestOtherFormatIsRefused(t *testing.T) {
	t.Parallel()
	for _, what := range []string{"head", "newest", "rot"} {
		g, _, _, at := corruptionRig(t, nil)
		f, err := g.fs.Open(segmentName(rigDir, 1), 0, vfs.ClassLog)
		if err != nil {
			t.Fatal(err)
		}
		off := int64(0)
		if what != "head" {
			off = int64(at[len(at)-1]) * block.Size
		}
		p := make([]byte, block.Size)
		if _, err := f.ReadAt(p, off); err != nil {
			t.Fatal(err)
		}
		le.PutUint16(p[4:], formatVersion+1)
		if what != "rot" {
			sealHeader(p[:le.Uint32(p[72:])])
		}
		if _, err := f.WriteAt(p, off); err != nil {
			t.Fatal(err)
		}
		err = g.tryOpen()
		if what == "rot" {
			if err != nil {
				t.Errorf("a version that has rotted: %v", err)
			}
			continue
		}
		if !errors.Is(err, block.Unsupported) ||
			!strings.Contains(err.Error(), "has format 3 of the log, this build knows 2") {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// If the index shows that a log was used before, an empty log must not be started in its place.
func TestLostLogIsRefused(t *testing.T) {
	t.Parallel()
	g, _, _, _ := corruptionRig(t, nil)
	if err := g.fs.RemoveAll(rigDir + "/log"); err != nil {
		t.Fatal(err)
	}
	o := g.options()
	o.Known = []ReplicaKey{{1, 1}}
	if _, err := Open(g.fs, rigDir, g.sb, o); err == nil || block.KindOf(err) != block.Corrupt ||
		!strings.Contains(err.Error(), "put it back") {
		t.Errorf("a log that is gone: %v", err)
	}
	if _, err := Open(g.fs, rigDir, g.sb, g.options()); err != nil {
		t.Errorf("a new log: %v", err)
	}
}

// TestLogFarBehindItsIndex: a copy has brought the index far ahead of the log (C3), and the node is
// killed repeatedly before the log has filled another segment. Entries that the log never held are
// not missing.
func TestLogFarBehindItsIndex(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.append(k, 11, 5, 2)
	g.run(time.Millisecond)
	g.loop.Kill()
	at := EntryID{10 + 2*maxHole, 6}
	g.index.durable.applied[k] = at
	*g.reps[k] = modelReplica{key: k, states: []modelState{{trunc: at, hard: HardState{6, 0, at.Index}}}, made: true}
	for range 3 {
		g.open()
		g.grown(k, 6, 1)
		g.run(time.Millisecond)
		g.loop.Kill()
	}
	g.open()
}
