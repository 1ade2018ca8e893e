package scsi

import (
	"context"
	"encoding/json"
	"sync"

	"firn.io/firn/internal/block"
)

// Store keeps the persistent reservations of one unit, a short text with a version. The version
// prevents gateways that share the unit from overwriting each other's changes.
type Store interface {
	// Load returns the last saved text and its version. If nothing was saved yet, it returns no
	// text and version 0.
	Load(ctx context.Context) (text []byte, version int64, err error)
	// Save replaces the text, provided that version is still the current version. The new text is durable
	// when Save returns. The error is of kind Busy if another gateway has saved in the meantime.
	Save(ctx context.Context, text []byte, version int64) (newVersion int64, err error)
}

// MemoryStore is a Store in memory. Its content ends with the process.
type MemoryStore struct {
	mu      sync.Mutex
	text    []byte
	version int64
}

// Load implements Store.
func (s *MemoryStore) Load(context.Context) ([]byte, int64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text, s.version, nil
}

// Save implements Store.
func (s *MemoryStore) Save(_ context.Context, text []byte, version int64) (int64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if version != s.version {
		return 0, block.Errorf(block.Busy, "the reservations have changed")
	}
	s.text, s.version = text, version+1
	return s.version, nil
}

// prState is the persistent reservation state of a unit. The Store keeps it as JSON. Format is the version of
// the JSON layout.
type prState struct {
	Format int `json:"format"`
	// Generation is PRGENERATION.
	Generation uint32 `json:"generation"`
	// PowerLoss is the last value of APTPL. It has no effect: the state always survives a restart
	// of the gateway.
	PowerLoss     bool           `json:"aptpl"`
	Registrations []registration `json:"registrations"`
	// Type is 0 if there is no reservation.
	Type byte `json:"type"`
	// Holder is the nexus that holds the reservation. It is zero for the types in which all registrants hold it.
	Holder nexusID `json:"holder"`
}

// nexusID identifies an I_T nexus in reservations, whether or not the nexus exists now.
type nexusID struct {
	Initiator string `json:"initiator"`
	Port      uint16 `json:"port"`
}

type registration struct {
	nexusID
	Key uint64 `json:"key"`
}

const prFormat = 1

// maxRegistrations limits the registrations of a unit.
const maxRegistrations = 256

func (n *Nexus) identity() nexusID { return nexusID{n.Initiator, n.Port} }

func (s *prState) find(id nexusID) int {
	for i, r := range s.Registrations {
		if r.nexusID == id {
			return i
		}
	}
	return -1
}

// allHold reports whether every registrant holds the reservation.
func (s *prState) allHold() bool {
	return s.Type == typeWriteExclusiveAll || s.Type == typeExclusiveAll
}

func (s *prState) holds(id nexusID) bool {
	return s.Type != 0 && (s.allHold() && s.find(id) >= 0 || s.Holder == id)
}

// admits reports whether the reservation gives the nexus full access.
func (s *prState) admits(id nexusID) bool {
	return s.holds(id) || s.find(id) >= 0 && (s.Type == typeWriteExclusiveRegs || s.Type == typeExclusiveRegs)
}

// remove deletes registration i. It also releases the reservation if no holder is left.
func (s *prState) remove(i int) {
	id := s.Registrations[i].nexusID
	s.Registrations = append(s.Registrations[:i:i], s.Registrations[i+1:]...)
	if s.Type != 0 && (s.allHold() && len(s.Registrations) == 0 || !s.allHold() && s.Holder == id) {
		s.Type, s.Holder = 0, nexusID{}
	}
}

func (s prState) clone() prState {
	s.Registrations = append([]registration(nil), s.Registrations...)
	return s
}

func decodeState(text []byte) (prState, error) {
	s := prState{Format: prFormat}
	if len(text) == 0 {
		return s, nil
	}
	if err := json.Unmarshal(text, &s); err != nil {
		return s, block.Wrap(block.Corrupt, err, "persistent reservations")
	}
	if s.Format != prFormat {
		return s, block.Errorf(block.Unsupported,
			"persistent reservations have format %d, but this version of firn supports only %d", s.Format, prFormat)
	}
	if len(s.Registrations) > maxRegistrations {
		return s, block.Errorf(block.Corrupt, "%d persistent registrations, but at most %d are possible",
			len(s.Registrations), maxRegistrations)
	}
	return s, nil
}
