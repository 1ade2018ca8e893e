package node

import (
	"cmp"
	"fmt"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// Cold is an object store for chunks that are no longer written.
type Cold = cold.Store

// NeverCold is an age that no data reach, for Config.ColdAfter.
const NeverCold = cold.Never

const (
	// recallPercent is how full recalled data may make a disk, in percent of its room. It is well
	// below tierPercent, at which a filling disk sends data to the object store. Otherwise the same
	// chunks would move back and forth.
	recallPercent = 55
	// recallQuotaPercent is how much of a volume's quota recalled data may fill, in percent. The rest
	// is left for clients' writes.
	recallQuotaPercent = 90
)

func newTier(n *Node) *cold.Tier {
	c := &n.cfg
	return cold.New(tierHost{n}, cold.Config{ID: c.ID, Cluster: c.Cluster, Loop: n.loop, Meta: c.Meta, Log: c.Log,
		Store: c.Cold, MigratingStore: c.MigratingStore, Home: c.Home, NewID: c.NewDiskID,
		After: c.ColdAfter, Youngest: c.Pace.ColdYoungest, Grace: c.Pace.ColdGrace, Keep: c.ColdKeep,
		RecallBytes: c.Pace.RecallBytes, Maintenance: c.Pace.Maintenance})
}

// tierHost implements cold.Node.
type tierHost struct{ node *Node }

func (h tierHost) Register() { h.node.register.update() }

func (h tierHost) LogWrites() (writes uint64) {
	for _, host := range h.node.hosts {
		writes += host.Counters().Appends
	}
	return writes
}

func (h tierHost) Replicas() []cold.Replica {
	out := make([]cold.Replica, len(h.node.replicas))
	for i, rep := range h.node.sorted() {
		out[i] = rep
	}
	return out
}

func (h tierHost) Replica(g block.GroupID) cold.Replica {
	if rep := h.node.replicas[g]; rep != nil {
		return rep
	}
	return nil
}

func (h tierHost) SampleAges() {
	for _, d := range h.node.disks {
		if d.usable() {
			d.sample()
		}
	}
}

func (h tierHost) Oldest() (age time.Duration) {
	now := h.node.cfg.Date()
	for _, d := range h.node.disks {
		if len(d.ages.samples) > 0 {
			age = max(age, time.Duration(now-d.ages.samples[0].at)*time.Millisecond)
		}
	}
	return age
}

func (h tierHost) LacksSpace(v block.VolumeID) string {
	if why := h.node.space.quotas.refusesRecall(v); why != "" {
		return why
	}
	for _, d := range h.node.disks {
		if !d.usable() || d.suspension.on {
			continue
		}
		need := int64(0)
		for _, rep := range d.replicas() {
			_, bytes := rep.state.ColdLeft(v, 0)
			need += bytes
		}
		if free := d.freeSpace()*recallPercent/100 - d.lasting(); need > max(0, free) {
			return fmt.Sprintf("disk %s of node %d has room for %d MiB of cold data, and the volume needs %d MiB there: a recall fills a disk up to %d %%",
				d.cfg.Dir, h.node.cfg.ID, max(0, free)>>20, (need+1<<20-1)>>20, recallPercent)
		}
	}
	return ""
}

func (h tierHost) Filling() (out []cold.Disk) {
	for _, d := range h.node.disks {
		if !d.usable() {
			continue
		}
		if health := d.health(); health.FreeBytes > 0 && health.LiveBytes >= health.FreeBytes/100*collectPercent {
			one := cold.Disk{ID: d.id}
			// Nothing is deleted for a disk that other programs fill, if its groups can do without it (O1).
			spared := d.suspension.on || d.deprived() && d.dispensable()
			for _, rep := range d.replicas() {
				if !spared || !rep.replicated() {
					one.Replicas = append(one.Replicas, rep)
				}
			}
			out = append(out, one)
		}
	}
	return out
}

// Trashed does not believe a catalog that is behind the group: the volume may have left the trash since the
// backup from which etcd was restored (S8).
func (h tierHost) Trashed(v *wire.VolumeRecord) bool {
	c := h.node.catalog
	return c.trash[v.Volume] && c.known[v.Volume].Epoch >= v.Epoch
}

// The methods from here on are the part of cold.Replica that only the tier needs.

func (rep *replica) Raising() bool          { return rep.raising }
func (rep *replica) Failed() bool           { return rep.disk.failed != nil }
func (rep *replica) Load(read, done func()) { rep.disk.Load(read, done) }
func (rep *replica) Pin() func()            { return rep.disk.log.Pin() }
func (rep *replica) WantsTier() bool        { return rep.node.space.wantsTier(rep) }
func (rep *replica) Crowded() bool          { return rep.node.space.fill(rep) >= slowPercent }

func (rep *replica) ReadRuns(runs []index.Run, dst []byte) error {
	return readRuns(rep.disk.log, runs, dst)
}

func (rep *replica) Corrupt(q index.Query) {
	rep.node.counters.CorruptReads++
	rep.disk.corrupt++
	rep.disk.blockRepairer.Suspect(rep.key, q)
}

func (rep *replica) ColdAfter(v block.VolumeID) time.Duration {
	if rep.node.catalog.staysHot(v) {
		return NeverCold
	}
	return cmp.Or(rep.node.catalog.policy(rep, v).coldAfter, rep.node.cfg.ColdAfter)
}

func (rep *replica) Older(d time.Duration) block.Version {
	return rep.disk.ages.older(rep.key, rep.node.cfg.Date(), d)
}

func (rep *replica) Outlasted(d time.Duration) block.Version {
	return rep.disk.ages.outlasted(rep.key, rep.node.loop.Now(), d)
}

// Full returns why the group's disks or the volume's quota have no room for recalled data, or "".
func (rep *replica) Full(v block.VolumeID) string {
	s := rep.node.space
	for _, d := range s.node.tasks.disksOf(rep) {
		if known, ok := s.known[d]; ok && (known.lasting+rep.disk.writes.inflight[d])*100 >= known.size*recallPercent {
			return fmt.Sprintf("a disk is too full: a recall fills disks up to %d %%", recallPercent)
		}
	}
	if s.fill(rep) >= collectPercent { // full of log entries, which the next checkpoints release
		return "the log of a disk takes too much room until its next checkpoint"
	}
	quota := rep.node.catalog.policy(rep, v).quota
	if u := s.quotas.volumes[v]; quota > 0 &&
		(u == nil || (u.total.most+u.admitted.Load())*100 >= quota*recallQuotaPercent) {
		return fmt.Sprintf("the volume is close to its quota of %d MiB, which holds for what is on the disks: raise it with `firn volume set`", quota>>20)
	}
	return ""
}
