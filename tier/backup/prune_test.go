package backup

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

func keep(t *testing.T, text string) Keep {
	t.Helper()
	k, err := ParseKeep(text)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

func TestKeep(t *testing.T) {
	var all []Entry
	for day := range 100 {
		for _, hour := range []int{3, 15} {
			all = append(all, Entry{ID: block.NewUUID(), Taken: time.Date(2026, 9, 1+day, hour, 0, 0, 0, time.UTC)})
		}
	}
	for text, want := range map[string]string{
		"3d":       "12-07 12-08 12-09",
		"2d,2w":    "12-06 12-08 12-09",
		"1d,3m":    "10-31 11-30 12-09",
		"2h":       "12-09 12-09",
		"1y,1w,9m": "09-30 10-31 11-30 12-09",
	} {
		surplus := keep(t, text).surplus(all, time.UTC)
		var got []string
		for _, e := range all {
			if !has(surplus, e.ID) {
				got = append(got, e.Taken.Format("01-02"))
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s keeps %v, want %s", text, got, want)
		}
	}
	for _, text := range []string{"", "7", "d", "0d", "7d,", "7x", "-1d", "7d 4w", "7é"} {
		if _, err := ParseKeep(text); !errors.Is(err, block.Invalid) {
			t.Errorf("%q is taken: %v", text, err)
		}
	}
}

// TestPrune removes old backups while others run, one of which builds on a removed one, and another
// one died. Whatever is listed can be restored, and in the end nothing is left that nobody needs.
func TestPrune(t *testing.T) {
	b, d := newBench(5), &disk{data: make([]byte, 14<<20)}
	r := rand.New(rand.NewPCG(5, 1))
	was := map[ID][]byte{}
	var base *Manifest
	backup := func(on *Manifest) *Manifest {
		t.Helper()
		m, err := b.backup(t, d, on)
		if err != nil {
			t.Fatal(err)
		}
		was[m.ID] = slices.Clone(d.data)
		return m
	}
	prune := func(text string) Pruned {
		t.Helper()
		out, err := b.Prune(t.Context(), b.volume, keep(t, text))
		if err != nil {
			t.Fatal(err)
		}
		all, bad, err := b.All(t.Context())
		if err != nil || len(bad) > 0 {
			t.Fatal(err, bad)
		}
		for _, m := range all {
			if got, err := b.restored(t, m); err != nil || !bytes.Equal(got, was[m.ID]) {
				t.Errorf("after prune, the backup of %v is not what was there: %v", m.Taken, err)
			}
		}
		return out
	}
	for range 5 {
		d.write(r, 20)
		base = backup(base)
	}
	// A backup that dies after some objects.
	d.write(r, 400)
	b.bucket.SetFaults(tier.Faults{Lost: 0.8})
	if _, err := b.backup(t, d, base); err == nil {
		t.Fatal("the store was away, and the backup is complete")
	}
	b.bucket.SetFaults(tier.Faults{})

	// A backup builds on the newest one, which is removed meanwhile.
	slow := &Manifest{ID: block.NewUUID(), Volume: b.volume, Name: "vm1", SizeBytes: int64(len(d.data)), Taken: b.time}
	if err := b.Begin(t.Context(), b.volume, slow.ID, base); err != nil {
		t.Fatal(err)
	}
	slowDisk := &disk{data: slices.Clone(d.data), changed: slices.Clone(d.changed)}
	was[slow.ID] = slowDisk.data
	d.changed = nil
	b.time = b.time.Add(-23 * time.Hour)
	newest := backup(base)
	if out := prune("1d"); len(out.Removed) != 5 || out.Deleted > 0 {
		t.Errorf("at first, %d backups are removed and %d objects deleted; want 5 and 0", len(out.Removed), out.Deleted)
	}
	b.time = b.time.Add(23 * time.Hour)
	if err := b.Begin(t.Context(), b.volume, slow.ID, base); err != nil { // as every hour
		t.Fatal(err)
	}
	b.time = b.time.Add(2 * time.Hour)
	if out := prune("1d"); out.Deleted == 0 {
		t.Error("a day later, nothing is deleted")
	}
	if err := b.Write(t.Context(), slow, base, slowDisk, func(int64, int64) {}); err != nil {
		t.Fatal(err)
	}
	prune("9d")

	d.changed = nil
	last := backup(newest)
	prune("1d")
	// Somebody who may only add objects says that the last backup was removed long ago.
	note := dirOf(b.volume) + removed + Entry{ID: last.ID, Taken: b.time.Add(-99 * time.Hour)}.stamped()
	if err := b.bucket.Put(t.Context(), note, []byte("x")); err != nil {
		t.Fatal(err)
	}
	b.time = b.time.Add(25 * time.Hour)
	prune("1d")
	b.time = b.time.Add(25 * time.Hour)
	if out := prune("1d"); len(out.Removed) > 0 || out.Deleted > 0 {
		t.Errorf("at last, there is something to do: %+v", out)
	}
	needed := map[string]bool{dirOf(b.volume) + manifests + Entry{ID: last.ID, Taken: last.Taken}.stamped(): true,
		tableName(b.volume, last.ID, 0): true}
	used := map[string]bool{} // backups that stored a needed object; their notes stay
	table, err := b.table(t.Context(), last, 0)
	if err != nil {
		t.Fatal(err)
	}
	for c, objects := range table {
		for _, o := range objects {
			needed[objectName(b.volume, block.Chunk(c), o.Backup)] = true
			used[o.Backup.String()] = true
		}
	}
	for _, name := range b.bucket.Names() {
		if !needed[name] && !(strings.Contains(name, removed) && used[name[len(name)-uuidLen:]]) {
			t.Errorf("%s is left", name)
		}
		delete(needed, name)
	}
	if len(needed) > 0 {
		t.Errorf("missing: %v", needed)
	}
}

// pruneTwice removes all backups but the newest, and deletes what they leave a day later.
func (b *bench) pruneTwice(t *testing.T) {
	t.Helper()
	for range 2 {
		if _, err := b.Prune(t.Context(), b.volume, keep(t, "1d")); err != nil {
			t.Fatal(err)
		}
		b.time = b.time.Add(25 * time.Hour)
	}
}

// TestObjectsThatOutliveTheirBackup checks that an object is deleted in the end, even if it was still needed
// when the backup that stored it was removed. That also holds if an earlier build has deleted that backup's note.
func TestObjectsThatOutliveTheirBackup(t *testing.T) {
	for _, earlierBuild := range []bool{false, true} {
		b, d := newBench(8), &disk{data: make([]byte, 9<<20)}
		r := rand.New(rand.NewPCG(8, 1))
		backup := func(base *Manifest) *Manifest {
			t.Helper()
			d.write(r, 10)
			m, err := b.backup(t, d, base)
			if err != nil {
				t.Fatal(err)
			}
			return m
		}
		second := backup(backup(nil))
		b.pruneTwice(t)
		for _, name := range b.bucket.Names() {
			if earlierBuild && strings.Contains(name, removed) {
				if err := b.bucket.Delete(t.Context(), name); err != nil {
					t.Fatal(err)
				}
			}
		}
		b.pruneTwice(t)
		if got, err := b.restored(t, second); err != nil || !bytes.Equal(got, d.data) {
			t.Errorf("the second backup is not what was there: %v", err)
		}
		full := backup(nil)
		b.pruneTwice(t)
		for _, name := range b.bucket.Names() {
			if !strings.HasSuffix(name, full.ID.String()) {
				t.Errorf("earlier build %v: %s is left", earlierBuild, name)
			}
		}
	}
}

// TestPruneBeforeTheNextBackup checks that the snapshot of a killed backup is still removed if prune comes first.
func TestPruneBeforeTheNextBackup(t *testing.T) {
	b, d := newBench(9), &disk{data: make([]byte, 1<<20)}
	killed := block.NewUUID()
	if err := b.Begin(t.Context(), b.volume, killed, nil); err != nil {
		t.Fatal(err)
	}
	b.pruneTwice(t)
	next, err := b.backup(t, d, nil)
	if err != nil {
		t.Fatal(err)
	}
	if out, _, err := b.Superseded(t.Context(), b.volume, []ID{killed, next.ID}); !slices.Equal(out, []ID{killed}) {
		t.Errorf("superseded are %v, %v; want the killed backup", out, err)
	}
	b.pruneTwice(t)
	if names := b.bucket.Names(); len(names) != 1 {
		t.Errorf("the store has more than a manifest: %v", names)
	}
}

// TestVerify names the backups that need a lost or damaged object, and no others.
func TestVerify(t *testing.T) {
	b, d := newBench(6), &disk{data: make([]byte, 14<<20)}
	r := rand.New(rand.NewPCG(6, 1))
	var all []*Manifest
	for i := range 3 {
		d.write(r, 60)
		if i == 2 {
			d.changed = nil
			all = append(all, nil) // the last one stores everything anew
		}
		base := (*Manifest)(nil)
		if i == 1 {
			base = all[0]
		}
		m, err := b.backup(t, d, base)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all[:i], m)
	}
	check := func(want ...int) {
		t.Helper()
		found, err := b.Verify(t.Context(), all, func(done, all int64) {
			if done > all {
				t.Errorf("%d of %d bytes", done, all)
			}
		})
		if err != nil {
			t.Fatal(err)
		}
		for i, v := range found {
			if v.Damaged != want[i] || (v.Err != nil) != (want[i] > 0) {
				t.Errorf("backup %d has %d damaged chunks, want %d: %v", i, v.Damaged, want[i], v.Err)
			}
		}
	}
	check(0, 0, 0)
	if err := b.bucket.Delete(t.Context(), objectName(b.volume, 2, all[0].ID)); err != nil {
		t.Fatal(err)
	}
	check(1, 1, 0)
	if err := b.bucket.Put(t.Context(), tableName(b.volume, all[1].ID, 0), []byte("nothing")); err != nil {
		t.Fatal(err)
	}
	check(1, 4, 0)
	b.bucket.SetFaults(tier.Faults{Away: true})
	if _, err := b.Verify(t.Context(), all, func(int64, int64) {}); !errors.Is(err, block.Unavailable) {
		t.Errorf("the store is away: %v", err)
	}
}
