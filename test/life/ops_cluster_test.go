//go:build e2e || system || long

package life

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// ballastName is the volume that fills the disks. The model does not have it.
const ballastName = "ballast"

// fill writes to the ballast until the disks refuse, and then frees spare bytes.
func (w *world) fill(spare int64) error {
	w.filled, w.ballast = true, true
	w.insist("volume", "create", ballastName, "512M", "--tier", "never", "--if-missing")
	c, err := w.dial(ballastName)
	if err != nil {
		return err
	}
	defer c.Close()
	data := make(image, 2*mib/sector).written(0, 2*mib, 1).bytes(0, 2*mib)
	for off := uint64(0); err == nil; off += 2 * mib {
		err = w.do(c, &client.Call{Command: wire.CmdWrite, Off: off, Data: data})
	}
	if !errors.Is(err, wire.ENOSPC) {
		return err
	}
	return w.do(c, &client.Call{Command: wire.CmdTrim, Bytes: uint64(spare)})
}

func (w *world) unfill() error {
	w.insist("volume", "rm", ballastName, "--now", "--yes")
	w.ballast = false
	return nil
}

// shows plans a command that only shows something.
func shows(line string) func(*world, dice) *step {
	return func(*world, dice) *step { return &step{args: strings.Fields(line), sure: true} }
}

// drains plans the beginning or the end of a drain. id returns how the command names a node or its disk.
func drains(what string, id func(*api.Node) string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		if w.climate.nodes < 4 {
			return nil
		}
		nodes := ask(w, w.admin().ListNodes).Nodes
		s := &step{args: []string{what, "drain", id(pick(d, nodes...))}, does: []effect{forget}}
		if n := find(nodes, func(n *api.Node) bool { return n.Draining || n.Disks[0].Draining }); n != nil {
			s.args = []string{what, "drain", id(n), "--undo"}
		}
		return s
	}
}

// forgets plans the removal of a node or disk that is in use, which must be refused.
func forgets(what string, id func(*api.Node) string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		n := pick(d, ask(w, w.admin().ListNodes).Nodes...)
		return &step{args: []string{what, "rm", id(n)}, does: []effect{func(*model) bool { return false }}}
	}
}

// keepsTheServer plans a command that would give up the only server, which must be refused.
func keepsTheServer(line string) func(*world, dice) *step {
	return func(*world, dice) *step {
		return &step{args: strings.Fields(line), does: []effect{func(*model) bool { return false }}}
	}
}

// steersScrubbing plans an order for one disk or for all, which changes no data.
func steersScrubbing(verb string) func(*world, dice) *step {
	return func(w *world, d dice) *step {
		s := &step{args: []string{"disk", "scrub", verb}}
		if d.oneIn(2) {
			s.args = append(s.args, diskID(pick(d, ask(w, w.admin().ListNodes).Nodes...)))
		}
		return s
	}
}

func nodeID(n *api.Node) string { return fmt.Sprint(n.Id) }
func diskID(n *api.Node) string { return n.Disks[0].Id }

// needsTier reports whether reading a volume makes the nodes read from the tier.
func (w *world) needsTier(v *volume) bool {
	if w.isClone(v) { // the nodes still have its parent's frames in memory, from the last comparison
		w.note("kill firn up; firn up")
		w.stop(false)
		w.start()
	} else if w.climate.cache != "0" {
		w.insist("cache", "drop")
	}
	before := w.store.coldReadCount()
	_, err := w.read(v.name)
	return err == nil && w.store.coldReadCount() > before
}

var clusterOperations = []operation{
	{name: "rescue", weight: 0.2, theme: always, plan: func(*world, dice) *step { // refused: all nodes are alive
		return &step{args: []string{"rescue", "--yes"}, does: []effect{func(*model) bool { return false }}}
	}},
	{name: "up", weight: 1.5, theme: always, plan: func(w *world, d dice) *step {
		kill := d.oneIn(2)
		return &step{text: map[bool]string{true: "kill -9", false: "kill"}[kill] + " firn up; firn up",
			does: []effect{forget}, do: func() error {
				w.stop(kill)
				w.start()
				return nil
			}}
	}},
	{name: "(copy etcd)", weight: 40, theme: etcd, costly: true, then: "snapshot rm, volume rm, volume resize",
		plan: func(w *world, d dice) *step {
			if w.saved != nil || w.ballast || find(w.model.volumes, isLocked) != nil ||
				find(w.model.volumes, func(v *volume) bool { return len(v.snapshots) > 0 }) == nil {
				return nil
			}
			return &step{text: "kill firn up; cp -a $DIR/data/etcd $DIR/etcd; firn up", do: w.copyEtcd}
		}},
	{name: "(restore etcd)", weight: 30, theme: etcd, costly: true, then: "volume clone, volume revert",
		plan: func(w *world, d dice) *step {
			if w.saved == nil || w.number < w.savedAt+8 || w.ballast || find(w.model.volumes, isLocked) != nil {
				return nil
			}
			before := w.model
			return &step{text: "kill firn up; mv $DIR/etcd $DIR/data/etcd; firn up", do: w.restoreEtcd,
				does: []effect{forget}, check: func(*outcome) { w.judgeRecovered(before) }}
		}},
	{name: "(fill the disks)", weight: 40, theme: full, costly: true, then: "volume revert, volume flatten",
		plan: func(w *world, d dice) *step {
			if w.filled || len(w.model.trash()) == 0 && w.number < 24 || w.number < 12 {
				return nil
			}
			spare := pick[int64](d, 2*mib, 8*mib, 16*mib)
			return &step{text: fmt.Sprintf("(nbd) fill the disks, but for %d MiB", spare/mib), does: []effect{forget},
				do: func() error { return w.fill(spare) }}
		}},
	{name: "(make room)", weight: 10, theme: full, costly: true, plan: func(w *world, d dice) *step {
		if !w.ballast {
			return nil
		}
		return &step{text: "(make room)", do: w.unfill}
	}},

	{name: "job ls", weight: 0.5, theme: volumes, plan: func(w *world, d dice) *step {
		return &step{args: []string{"job", "ls", "--all"}, sure: true}
	}},
	{name: "job wait", weight: 0.5, theme: volumes, plan: func(w *world, d dice) *step {
		if j := w.doneJob(d); j != nil {
			return &step{args: []string{"job", "wait", j.Id[:8]}, sure: true}
		}
		return nil
	}},
	{name: "job cancel", weight: 0.5, theme: volumes, plan: func(w *world, d dice) *step {
		j := w.doneJob(d)
		if j == nil {
			return nil
		}
		return &step{args: []string{"job", "cancel", j.Id}, check: func(*outcome) {
			w.fail(falseSuccess, "job %s was canceled after it was done", j.Id)
		}}
	}},

	{name: "tier now", weight: 12, theme: cold, costly: true, then: "tier recall, volume rm, volume revert",
		plan: func(w *world, d dice) *step {
			v := w.preferred(d, func(v *volume) bool { return len(v.snapshots) > 0 },
				func(v *volume) bool { return !v.cold })
			if v == nil {
				return nil
			}
			return &step{args: []string{"tier", "now", v.name}, subject: v, requests: 4, usesTier: true,
				check: func(o *outcome) {
					if !o.disturbed() {
						w.model.byID(v.id).cold = true
					}
				}}
		}},
	{name: "tier recall", weight: 8, theme: cold, costly: true, plan: func(w *world, d dice) *step {
		v := w.preferred(d, w.isClone, unlocked)
		if v == nil {
			return nil
		}
		warms := []effect{func(m *model) bool { // its parents, too
			for _, v := range m.volumes {
				v.cold = false
			}
			return true
		}}
		return &step{args: []string{"tier", "recall", v.name}, subject: v, requests: 4, usesTier: true, does: warms,
			leaves: warms,
			check: func(o *outcome) {
				// Full disks move data to the tier again, and so may the order of a `tier now` that was killed.
				if !o.disturbed() && !w.filled && !w.hasBroken("tier now") && w.needsTier(v) {
					w.report(stillCold, "reading %s makes requests to the store", v.name)
				}
			}}
	}},
	{name: "tier fsck", weight: 2, theme: cold, costly: true, plan: func(w *world, d dice) *step {
		return &step{args: []string{"tier", "fsck"}, requests: 4, does: []effect{forget},
			sure: len(w.model.volumes) > 0}
	}},
	{name: "tier claim", weight: 1, theme: cold | etcd, plan: func(*world, dice) *step {
		return &step{args: []string{"tier", "claim"}}
	}},
	{name: "tier status", weight: 1, theme: cold, plan: shows("tier status")},
	{name: "object show", weight: 1, theme: cold, plan: func(w *world, d dice) *step {
		name := pick(d, w.coldData()...)
		if name == "" {
			return nil
		}
		return &step{args: []string{"object", "show", w.store.url(name)}}
	}},

	{name: "node drain", weight: 2, theme: volumes, plan: drains("node", nodeID)},
	{name: "disk drain", weight: 2, theme: volumes, plan: drains("disk", diskID)},
	{name: "node rm", weight: 0.3, theme: volumes, plan: forgets("node", nodeID)},
	{name: "disk scrub", weight: 0.1, theme: always, plan: shows("disk scrub")},
	{name: "disk scrub status", weight: 0.1, theme: always, plan: shows("disk scrub status --json")},
	{name: "disk scrub start", weight: 0.5, theme: always, plan: steersScrubbing("start")},
	{name: "disk scrub pause", weight: 0.2, theme: always, plan: steersScrubbing("pause")},
	{name: "disk scrub resume", weight: 0.2, theme: always, plan: steersScrubbing("resume")},
	{name: "disk rm", weight: 0.3, theme: volumes, plan: forgets("disk", diskID)},
	{name: "invite", weight: 3, theme: always, plan: func(w *world, _ dice) *step {
		// From here on the server is a cluster of one. Its ports are on a loopback address of its own.
		_, port, _ := net.SplitHostPort(w.server.API)
		n, _ := strconv.Atoi(port)
		return &step{args: []string{"invite", "--address", fmt.Sprintf("127.77.%d.%d", n>>8, n&255)}, sure: true}
	}},
	{name: "server ls", weight: 0.3, theme: volumes, plan: shows("server ls")},
	{name: "server can-stop", weight: 0.3, theme: volumes, plan: func(*world, dice) *step {
		return &step{args: []string{"server", "can-stop"}}
	}},
	{name: "server drain", weight: 0.3, theme: volumes, plan: keepsTheServer("server drain 1")},
	{name: "server rm", weight: 0.3, theme: volumes, plan: keepsTheServer("server rm 1 --force --yes")},
	{name: "gateway rm", weight: 0.1, theme: volumes, plan: keepsTheServer("gateway rm up")},
	{name: "leave", weight: 0.3, theme: volumes, plan: keepsTheServer("leave --yes")},
	{name: "node ls", weight: 0.3, theme: volumes, plan: shows("node ls")},
	{name: "status", weight: 0.5, theme: volumes, plan: shows("status")},
	{name: "top", weight: 0.3, theme: volumes, plan: shows("top --once")},
	{name: "cache status", weight: 0.3, theme: volumes, plan: shows("cache status")},
	{name: "fs ls", weight: 0.3, theme: volumes, plan: shows("fs ls")},
	{name: "health", weight: 0.5, theme: always, plan: func(*world, dice) *step {
		return &step{args: []string{"health"}}
	}},
	{name: "volume ls", weight: 0.5, theme: volumes, plan: func(w *world, d dice) *step {
		return w.lists([]string{"volume", "ls"}, func(v *volume) []string {
			return map[bool][]string{false: {v.id}}[v.trashed]
		})
	}},
	{name: "trash ls", weight: 0.5, theme: volumes, plan: func(w *world, d dice) *step {
		return w.lists([]string{"trash", "ls"}, func(v *volume) []string {
			return map[bool][]string{true: {v.id}}[v.trashed]
		})
	}},
}

func isLocked(v *volume) bool { return v.locked }

func (w *world) copyEtcd() error {
	w.stop(false)
	err := os.CopyFS(filepath.Join(w.home, "etcd"), os.DirFS(filepath.Join(w.home, "data", "etcd")))
	w.must(err)
	w.saved, w.savedAt = w.model.clone(), w.number
	w.start()
	return nil
}

// restoreEtcd puts the copy of etcd back. The groups must bring back each volume with its size, and each snapshot.
// Names, most settings and the trash may be those of the copy, so the model takes them over.
func (w *world) restoreEtcd() error {
	last := w.look()
	w.stop(false)
	etcd := filepath.Join(w.home, "data", "etcd")
	w.must(errors.Join(os.RemoveAll(etcd), os.Rename(filepath.Join(w.home, "etcd"), etcd)))
	w.start()
	w.await(wrongCatalog, func() string {
		w.seen = w.look()
		m, lacks := w.recovered(last)
		if lacks == "" {
			lacks = w.deleteAgain(m)
		}
		if lacks != "" {
			return lacks + ". Listed:" + w.seen.String()
		}
		w.model = m
		return ""
	})
	w.saved = nil
	w.ghosts = append(w.ghosts, filter(w.seen.hidden, func(id string) bool {
		return !slices.Contains(last.hidden, id)
	})...)
	for _, b := range w.backups {
		b.known = false
	}
	return nil
}

// deleteAgain deletes the volumes that are listed although m lacks them, and names one. A restore of etcd undoes
// a deletion that had not reached the groups yet, and no command tells when it has.
func (w *world) deleteAgain(m *model) (back string) {
	for _, l := range filter(w.seen.volumes, func(l *listedVolume) bool { return m.byID(l.Id) == nil }) {
		if w.hasTargets() { // it may be a LUN again
			w.firn("iscsi", "target", "rm", target, "--force")
		}
		if back = "the deleted volume " + l.Name + " is back"; l.trashed {
			w.firn("trash", "empty", l.Name, "--yes")
		} else {
			w.firn("volume", "rm", l.Name, "--now", "--yes")
		}
	}
	return back
}

// recovered returns the model after a restore of etcd, or what the catalog still lacks. last is the listing
// from before. The gateway serves at once, and the groups correct the catalog a moment later.
func (w *world) recovered(last listed) (*model, string) {
	m := w.model.clone()
	m.quotas = maps.Clone(w.saved.quotas) // the rules must stay as they are
	for _, v := range m.volumes {
		l := w.seen.byID(v.id)
		if l == nil || l.SizeBytes != v.data.size() && !v.standby {
			return nil, fmt.Sprintf("volume %s is not back with its size", v.name)
		}
		switch was := cmp.Or(last.byID(v.id), l); {
		case l.trashed && l.Epoch < was.Epoch:
			return nil, fmt.Sprintf("volume %s is in the trash, which it has left since the copy", v.name)
		case l.ReadOnly != was.ReadOnly, v.standby != (l.Standby != nil):
			return nil, fmt.Sprintf("volume %s is not back with read-only=%v and its role", v.name, was.ReadOnly)
		}
		v.name, v.trashed, v.settings = cmp.Or(l.was, l.Name), l.trashed, nil
		var now, before []*snapshot
		if old := w.saved.byID(v.id); old != nil {
			before = old.snapshots
		}
		owed := len(filter(v.snapshots, func(s *snapshot) bool { return !s.ghost && !s.passing() }))
		for _, got := range l.snapshots {
			same := func(s *snapshot) bool { return s.id == got.Id }
			if s := find(v.snapshots, same); s != nil {
				if now = append(now, s); !s.ghost && !s.passing() {
					owed--
				}
			} else if s := find(before, same); s != nil {
				now = append(now, &snapshot{id: s.id, name: s.name, data: s.data, ghost: true})
			} else if strings.HasPrefix(got.Name, "recovered-") {
				owed-- // the judge compares it with the volume's past
			} else {
				now = append(now, &snapshot{id: got.Id, name: got.Name, data: w.past[v.id].resized(got.SizeBytes),
					ghost: true}) // a schedule took it as the copy was made
			}
		}
		if v.snapshots = now; owed > 0 {
			return nil, fmt.Sprintf("%d snapshots of %s are not back", owed, v.name)
		}
	}
	return m, ""
}

// judgeRecovered checks that each snapshot is back, under whatever name. It may have another size by now.
func (w *world) judgeRecovered(before *model) {
	for _, v := range w.model.live() {
		for _, was := range before.byID(v.id).snapshots {
			if !was.ghost && !was.passing() && !slices.ContainsFunc(v.snapshots, func(s *snapshot) bool {
				size := min(s.data.size(), was.data.size())
				return was.data.resized(size).differs(s.data[0].resized(size)) == ""
			}) {
				w.fail(wrongData, "no snapshot of %s holds what @%s held", v.name, was.name)
			}
		}
	}
}
