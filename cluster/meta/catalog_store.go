package meta

import (
	"bytes"
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// StoreKey holds StoreMeta.
const StoreKey = Root + "store"

// maxClaims bounds StoreMeta.Claims. The claim in the object store is always among the newest.
const maxClaims = 256

// StoreMeta records which processes use the cluster's object store. It serves to detect a copy of the
// cluster that uses the same object store. The copy starts with the same record, but neither cluster's
// record gets the other's later claims (T9).
type StoreMeta struct {
	V int `json:"v"`
	// Claims has the ids of the claims made by this cluster's processes, the newest last. Each is
	// recorded here before it is written to the object store.
	Claims []string `json:"claims"`
	// Homes records the machine and folders that each node ran on when it last claimed the store.
	Homes map[block.NodeID]StoreHome `json:"homes"`
	// Other is a claim that no process of this cluster has made. It shows that a copy of the cluster
	// uses the same object store.
	Other *block.StoreClaim `json:"other,omitempty"`
	// Moves lists the nodes whose home has changed.
	Moves map[block.NodeID]StoreMove `json:"moves,omitempty"`
	// Rescued means that a rescue has given up replicas, which are a copy of the cluster for as long as they exist.
	Rescued bool `json:"rescued,omitempty"`
}

// StoreHome is a place where a node runs.
type StoreHome struct {
	// Marks identify the machine and the folders. Two copies of a folder have no mark in common.
	Marks    []string `json:"marks"`
	Location string   `json:"place"` // for operators
}

// StoreMove is a change of a node's home.
type StoreMove struct {
	From string `json:"from"`
	To   string `json:"to"`
}

// Shared reports whether a copy of the cluster might be using the same object store.
func (m *StoreMeta) Shared() bool { return m.Other != nil || len(m.Moves) > 0 || m.Rescued }

// Enter records that a process of a node is about to claim the object store. The argument fresh is true if
// the store has never been claimed, so no copy of the cluster can be using it.
func (m *StoreMeta) Enter(id string, node block.NodeID, home StoreHome, fresh bool) {
	if fresh {
		m.Homes, m.Other, m.Moves, m.Rescued = nil, nil, nil, false
	}
	was, known := m.Homes[node]
	away := known && len(was.Marks) > 0 &&
		!slices.ContainsFunc(was.Marks, func(s string) bool { return slices.Contains(home.Marks, s) })
	if away || !known && len(m.Moves) > 0 {
		if m.Moves == nil {
			m.Moves = map[block.NodeID]StoreMove{}
		}
		m.Moves[node] = StoreMove{was.Location, home.Location}
	}
	if m.Homes == nil {
		m.Homes = map[block.NodeID]StoreHome{}
	}
	m.Homes[node] = home
	m.Claims = append(m.Claims, id)
	m.Claims = m.Claims[max(0, len(m.Claims)-maxClaims):]
}

// Stay clears all recorded moves if the given node has not moved. In a copy of the cluster every node would
// have moved, so one that has not shows that this is the original. The node must have called Enter.
func (m *StoreMeta) Stay(node block.NodeID) {
	if _, moved := m.Moves[node]; !moved {
		m.Moves = nil
	}
}

// ChangeStore changes the StoreMeta, and returns the new one. change may be called more than once.
func ChangeStore(ctx context.Context, s Store, change func(*StoreMeta)) (m StoreMeta, err error) {
	err = attempt(ctx, "record who uses the object store", func() (bool, error) {
		kv, err := s.Get(ctx, StoreKey)
		if err != nil {
			return false, err
		}
		m = StoreMeta{V: Format}
		if kv.Exists() {
			if err := decode(kv, &m, &m.V); err != nil {
				return false, err
			}
		}
		change(&m)
		value := encode(m)
		if bytes.Equal(value, kv.Value) {
			return true, nil
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(StoreKey, value, 0)}})
		return r.Succeeded, err
	})
	return m, err
}

// OwnStore records an operator's confirmation that no other cluster uses the object store.
func OwnStore(ctx context.Context, s Store) error {
	_, err := ChangeStore(ctx, s, func(m *StoreMeta) { m.Other, m.Moves, m.Rescued = nil, nil, false })
	return err
}
