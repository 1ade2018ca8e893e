package meta

import "firn.io/firn/internal/block"

// Visitor is a device that wants to use a volume (F9). Host.ID is empty if the device's host cannot be identified.
type Visitor struct {
	Host
	Exclusive bool
	// AttachEpoch is the epoch that the device last saw, or 0 for a new device.
	AttachEpoch block.Epoch
}

// Verdict says what must happen before a volume is opened for a Visitor.
type Verdict uint8

const (
	// Refused: other hosts use the volume exclusively.
	Refused Verdict = iota
	// Replaced: other hosts have replaced the device, which is never admitted again.
	Replaced
	// Admitted: the device may enter right away.
	Admitted
	// Invited: the device may enter after JoinHost.
	Invited
	// Succeeds: the device takes over from the current users. They must all disconnect before
	// ReplaceHosts is called.
	Succeeds
)

// Judge returns the verdict on a visitor before the volume is attached for it. The final check, after the
// attach, is made by Admission.Slots.
func (a Admission) Judge(w Visitor) Verdict {
	known := w.ID != "" && a.Has(w.ID)
	switch {
	case a.outlives(w) || w.AttachEpoch != 0 && len(a.Hosts) > 0 && !known:
		return Replaced
	case known && (w.AttachEpoch != 0 || len(a.Hosts) > 1):
		return Admitted
	case w.ID != "" && a.Invites(w.Host):
		return Invited
	case len(a.Hosts) == 0 && !w.Exclusive:
		return Admitted
	case len(a.Hosts) == 0, known, a.Lapsed:
		return Succeeds
	}
	return Refused
}

// Slots reports whether a visitor may use an attachment with that epoch. The admission must have been
// read after the attach.
//
// Nobody may use an attachment that predates the replacement of the hosts. The gateway of such an
// attachment may not know yet that it has lost the volume, and no fence has stopped the earlier hosts'
// requests on that gateway.
func (a Admission) Slots(w Visitor, attached block.Epoch) bool {
	switch {
	case a.outlives(w), attached < a.Since:
		return false
	case len(a.Hosts) == 0:
		return !w.Exclusive
	}
	return w.ID != "" && a.Has(w.ID)
}

// outlives reports whether the hosts were replaced after the device last saw the volume.
func (a Admission) outlives(w Visitor) bool { return w.AttachEpoch != 0 && w.AttachEpoch < a.Since }
