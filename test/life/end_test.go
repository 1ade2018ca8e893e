//go:build e2e || system || long

package life

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// finish runs a step, and repeats it until it succeeds or is no longer due.
func (w *world) finish(plan func() *step) {
	w.await(stuck, func() string {
		for s := plan(); s != nil; s = plan() {
			o := w.perform(s)
			if w.judge(o); o.Exit != 0 {
				return s.String() + summary(o.Result)
			}
		}
		return ""
	})
}

// end compares everything once more, the trash included. Then it removes everything, and waits for the space.
func (w *world) end() {
	w.note("# the end")
	for _, s := range slices.Backward(w.sites) {
		w.goTo(s)
		w.removeVolumes()
	}
	for _, s := range slices.Backward(w.sites) {
		w.goTo(s)
		w.awaitEmptyDisks()
		w.removeStore(offsite)
	}
	w.endBackups()
	w.endTier()
}

func (w *world) removeVolumes() {
	w.disconnect(func(*nbdClient) bool { return true })
	w.finish(w.liftsQuota)
	if w.ballast {
		w.unfill()
	}
	if w.hasTargets() {
		w.insist("iscsi", "target", "rm", target, "--force")
	}
	w.finish(func() *step {
		// A clone needs its parent, which is older.
		if v := find(w.model.volumes, func(v *volume) bool { return v.trashed }); v != nil {
			return w.untrash(v, fmt.Sprint("back-", w.stamp()))
		}
		if v := find(w.model.volumes, isLocked); v != nil {
			return abandon(v)
		}
		return nil
	})
	w.judge(&outcome{step: &step{does: []effect{forget}}})
	w.finish(func() *step {
		if n := len(w.model.volumes); n > 0 {
			return removeNow(w.model.volumes[n-1])
		}
		return nil
	})
}

func (w *world) awaitEmptyDisks() {
	w.awaitDeletions()
	w.await(leak, func() string {
		for _, n := range ask(w, w.admin().ListNodes).Nodes {
			if d := n.Disks[0]; d.State == "" || d.LiveBytes > 0 {
				return fmt.Sprintf("the disk of node %d (%s) has %d bytes of live data", n.Id, d.State, d.LiveBytes)
			}
		}
		return ""
	})
	w.note("# the disks are empty")
}

func (w *world) awaitDeletions() {
	w.await(leak, func() string {
		if w.look().ending {
			return "volumes or snapshots are still being deleted"
		}
		return ""
	})
}

// endBackups removes the backups of all volumes.
func (w *world) endBackups() {
	if !slices.ContainsFunc(w.program.operations, func(op operation) bool { return op.name == "backup rm" }) {
		return
	}
	folder := w.backupDir() + "volume-"
	removed := map[string]bool{}
	w.finish(func() *step {
		for _, name := range slices.Sorted(maps.Keys(w.store.below(folder))) {
			if volume, _, _ := strings.Cut(name[len(folder):], "/"); !removed[volume] {
				s := w.removesBackups(volume, "--all", "--force")
				s.check = func(*outcome) { removed[volume] = true }
				return s
			}
		}
		return nil
	})
	if len(w.backupObjects()) > 0 { // the notes in removed/ stay for up to 90 days
		w.alone(w.passDays(91))
		w.insist("backup", "prune", w.store.url(backupPrefix), "--keep", "1d")
	}
	if left := w.backupObjects(); len(left) > 0 {
		w.report(leak, "the store of the backups still has %v", slices.Sorted(maps.Keys(left)))
	}
}

// tierTime is how long the tier may take to delete its last object. Nodes watch the store for 10 minutes before
// they delete anything, and keep an unused object for 10 minutes.
const tierTime = 25 * time.Minute

func (w *world) coldData() []string {
	return filter(slices.Sorted(maps.Keys(w.store.below(tierPrefix))), isColdData)
}

// endTier checks that the nodes know all objects that are left in the tier, since they never delete others.
func (w *world) endTier() {
	if len(w.coldData()) == 0 {
		return
	}
	w.insist("tier", "claim") // a restored etcd looks like a copy of the cluster
	w.await(leak, func() string {
		r := w.firn("tier", "fsck")
		var found struct{ Foreign int }
		if len(w.coldData()) > 0 && (r.Exit != 0 || json.Unmarshal([]byte(r.Stdout), &found) != nil ||
			found.Foreign > 0) {
			return "tier fsck says " + r.Stdout + r.Stderr
		}
		return ""
	})
}

// awaitEmptyTier waits until the nodes have deleted all objects.
func (w *world) awaitEmptyTier() {
	w.awaitFor(tierTime+*patience, leak, func() string {
		if left := w.coldData(); len(left) > 0 {
			return fmt.Sprint("the tier still has ", left)
		}
		return ""
	})
	w.note("# the tier is empty")
}
