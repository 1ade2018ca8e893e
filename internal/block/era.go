package block

// Era counts the rescues of a cluster (C6). It has nothing to do with the upper bits of a Version.
type Era uint16

// epochBits is the part of an Epoch that counts attachments within one era.
const epochBits = 32

// RescueNonce goes with the first epoch of an era, which no attachment has.
const RescueNonce Nonce = 1

// FirstEpoch returns the epoch that a rescue gives to volumes. It is above all epochs of earlier eras, also those
// that only the lost nodes knew.
func (e Era) FirstEpoch() Epoch { return Epoch(e) << epochBits }

// Era returns the era of the last rescue that may have set the volume back, or 0.
func (e Epoch) Era() Era { return Era(e >> epochBits) }
