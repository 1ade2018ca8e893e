package cold

import (
	"time"

	"firn.io/firn/internal/block"
)

// youngTerm is how much waiting for Config.Keep may be lost for the sake of a better leader.
const youngTerm = 5 * time.Minute

// Occupied returns the groups whose leaders here have work under way that another leader would begin again.
func (t *Tier) Occupied() map[block.GroupID]bool {
	out := map[block.GroupID]bool{}
	if t.Requested() || len(t.recaller.requests) > 0 || t.sweeper.request.id != 0 {
		for _, rep := range t.host.Replicas() {
			out[rep.Key().Group] = true
		}
	}
	for _, chunks := range []map[chunkOf]bool{t.offloader.atWork, t.recaller.atWork} {
		for of := range chunks {
			out[of.key.Group] = true
		}
	}
	if w := t.sweeper.now; w != nil {
		out[w.rep.Key().Group] = true
	}
	if t.cfg.Keep <= t.cfg.Grace {
		return out
	}
	// If leaders changed more often than once in Config.Keep, unused objects would stay for good.
	for of := range t.offloader.known {
		if r := t.sweeper.terms[of.key.Group]; r != nil {
			if age := t.loop.Now().Sub(r.since); age > youngTerm && age < t.cfg.Keep+t.cfg.Grace {
				out[of.key.Group] = true
			}
		}
	}
	return out
}
