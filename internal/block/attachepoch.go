package block

// AttachEpoch describes the time during which one attachment had a volume, so that a later attachment
// can recognise it. A gateway that kept cached data from that time can then find out whether the
// volume has changed since.
type AttachEpoch struct {
	Epoch Epoch
	Nonce Nonce // 0: none, or unknown
	// Settings and SizeBytes are the values at the end of the tenure.
	Settings  SettingsCounter
	SizeBytes int64
	// Groups is a checksum of the volume's groups and their eras. For a snapshot, it is the Era of its volume.
	Groups uint32
	// Seen is the sum of the highest Raft indexes seen in the groups.
	Seen uint64
}

// Frozen reports whether t belongs to a snapshot. A snapshot never changes, so any number of views of
// it may be open at once.
func (t AttachEpoch) Frozen() bool { return t.Epoch == 0 && t.Nonce != 0 }

// Continues reports whether t and old describe the same tenure, which means that the volume has not changed since
// old was recorded. t is the tenure that a new attachment has replaced. t.Seen must be higher than old.Seen: Raft
// indexes only rise, unless a group's disks were rolled back to an older state.
func (t AttachEpoch) Continues(old AttachEpoch) bool {
	newer := t.Seen > old.Seen
	t.Seen = old.Seen
	return t == old && t.Nonce != 0 && newer
}
