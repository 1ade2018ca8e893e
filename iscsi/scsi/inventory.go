package scsi

import "slices"

// Notify queues a unit attention for one nexus.
func (u *Unit) Notify(n *Nexus, code Code) {
	u.attentionFor(code, func(m *Nexus) bool { return m == n })
}

// TakeBack removes a unit attention that is pending for a nexus, if there is one.
func (u *Unit) TakeBack(n *Nexus, code Code) {
	u.mu.Lock()
	defer u.mu.Unlock()
	q := u.nexus[n]
	if q == nil {
		return
	}
	if i := slices.Index(*q, code); i >= 0 {
		*q = slices.Delete(*q, i, i+1)
		u.tidy()
	}
}
