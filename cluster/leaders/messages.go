// Package leaders decides which replica should lead each group (C8), and which disks and nodes are
// slow (C9) or badly connected (C11). It holds the policies and their messages, and does no I/O.
//
//	gateway     -- Demand -->  node    which volumes it uses, and how far the nodes are
//	            <-- Standing --        the node's machine, and what is slow there
//	coordinator -- Order -->   node    leaderships to hand over, and what is slow there
//	            <-- Report --          its leaders, its latencies, and the demands that it has received
//	node        -- LinkNews -> node    how long its trials take to the other nodes
//
// All of this is advice. None of it is stored, and no rule about data depends on it.
package leaders

import (
	"encoding/json"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/latency"
)

// These limits make each message fit a header. What exceeds them is left out.
const (
	// MaxGroups bounds Report.Led and Order.Moves.
	MaxGroups = 1024
	// MaxDemandItems bounds the Items of all demands in a Report.
	MaxDemandItems = 1024
	// MaxVolumes bounds Demand.Volumes.
	MaxVolumes = 256
	// MaxRegions bounds Inquiry.Regions.
	MaxRegions = 64
)

// Distance says how far a node is from a gateway. The values are part of the protocol.
type Distance int8

// The distances. A node that was not measured is Near.
const (
	SameProcess Distance = iota - 2
	SameMachine
	Near   // no other node has a clearly shorter round trip
	Far    // another node has
	Silent // it does not answer
)

// Demand is what one client of a gateway has sent to the groups since its last Demand.
type Demand struct {
	Gateway   string                    `json:"gateway,omitempty"`
	Volumes   []VolumeDemand            `json:"volumes,omitempty"`
	Distances map[block.NodeID]Distance `json:"distances,omitempty"`
	Inquiry   *Inquiry                  `json:"inquiry,omitempty"`
}

// Inquiry asks for measurements that are only shown to people. Older nodes ignore it.
type Inquiry struct {
	// The volume to map, if any, and how to divide it.
	Volume       block.VolumeID `json:"volume,omitzero"`
	Regions      int            `json:"regions,omitempty"`
	RegionChunks uint32         `json:"region_chunks,omitempty"`
}

// Findings answer an Inquiry.
type Findings struct {
	// Disks have only Writes and Reads, counted from the node's start.
	Disks []DiskReport `json:"disks,omitempty"`
	// Hot and Cold are the bytes of each region on disks and in the object store, in the groups of Led.
	Led  []block.GroupID `json:"led,omitempty"`
	Hot  []int64         `json:"hot,omitempty"`
	Cold []int64         `json:"cold,omitempty"`
}

// Items measures the size of the encoded demand, in units of at most 80 bytes.
func (d *Demand) Items() int { return 1 + len(d.Gateway)/16 + len(d.Volumes) + len(d.Distances)/4 }

// VolumeDemand counts the reads and changes of a volume.
type VolumeDemand struct {
	Volume   block.VolumeID `json:"id"`
	Requests uint32         `json:"requests"`
}

// Standing is a node's answer to a Demand.
type Standing struct {
	// Boot is the boot id of its machine.
	Boot string    `json:"boot"`
	Slow []Verdict `json:"slow,omitempty"`
	// Fetched counts its reads of the object store.
	Fetched  uint64    `json:"fetched,omitempty"`
	Findings *Findings `json:"findings,omitempty"`
}

// Symptom says what is slow. The values are part of the protocol.
type Symptom string

// The symptoms.
const (
	Writes Symptom = "writes"
	Reads  Symptom = "reads"
	Lag    Symptom = "lag"  // the node's process runs late
	Link   Symptom = "link" // the node is impaired
)

// Verdict says that a disk is slow, or with Lag or Link that its whole node is.
type Verdict struct {
	Disk    block.DiskID  `json:"disk,omitzero"`
	Symptom Symptom       `json:"symptom"`
	Takes   time.Duration `json:"takes"`
	Peers   time.Duration `json:"peers"`
	// Confirmed means that it stayed slow after leaders and reads were told to leave.
	Confirmed bool `json:"confirmed,omitempty"`
}

// Covers reports whether one of a node's verdicts applies to one of its disks.
func Covers(verdicts []Verdict, disk block.DiskID) bool {
	for _, v := range verdicts {
		if v.Symptom == Lag || v.Symptom == Link || v.Disk == disk {
			return true
		}
	}
	return false
}

// Order is the coordinator's request to a node. It either asks for a Report, or tells what follows from all reports.
type Order struct {
	Survey bool   `json:"survey,omitempty"`
	Moves  []Move `json:"moves,omitempty"`
	// Slow replaces the node's verdicts, unless Survey is set.
	Slow []Verdict `json:"slow,omitempty"`
	// Probe asks for a trial read of each disk.
	Probe bool `json:"probe,omitempty"`
}

// Move tells the leader of a term to hand over.
type Move struct {
	Group block.GroupID `json:"group"`
	Term  uint64        `json:"term"`
	To    block.NodeID  `json:"to"`
}

// Report is a node's answer to a survey. Its measurements and demands are those since the last one.
type Report struct {
	// Starting and Stopping nodes get no leaders.
	Starting bool `json:"starting,omitempty"`
	Stopping bool `json:"stopping,omitempty"`
	// Lag is how late its timers were.
	Lag     latency.Total `json:"lag,omitzero"`
	Disks   []DiskReport  `json:"disks,omitempty"`
	Led     []Led         `json:"led,omitempty"`
	Demands []Demand      `json:"demands,omitempty"`
	// Slow hands the verdicts on to a new coordinator.
	Slow  []Verdict `json:"slow,omitempty"`
	Links LinkState `json:"links,omitzero"`
}

// DiskReport describes a disk that is in use.
type DiskReport struct {
	Disk block.DiskID `json:"disk"`
	// Writes are batches of the log with their syncs, Reads those of clients, and Probes trial reads.
	Writes       latency.Total `json:"writes,omitzero"`
	Reads        latency.Total `json:"reads,omitzero"`
	Probes       latency.Total `json:"probes,omitzero"`
	WrittenBytes uint64        `json:"written,omitempty"`
	ReadBytes    uint64        `json:"read,omitempty"` // for clients and in the background
	// Copying means that it is read as fast as it allows: to fill another replica, or by a fast scrub.
	Copying bool `json:"copying,omitempty"`
	// Blocked means that it is full or hangs.
	Blocked bool `json:"blocked,omitempty"`
}

// Led is a group that a node leads.
type Led struct {
	Group block.GroupID `json:"g"`
	Term  uint64        `json:"t"`
	// Successors are the nodes of the other voters that are up to date.
	Successors []block.NodeID `json:"s,omitempty"`
	// Occupied means that a change of leader would waste work that is under way.
	Occupied bool `json:"o,omitempty"`
}

// Message is any of the messages. They are rare, and travel as JSON.
type Message interface {
	Demand | Standing | Order | Report | LinkNews
}

// Encode returns the encoded message.
func Encode[M Message](m M) []byte {
	data, _ := json.Marshal(m) // none of its types can fail
	return data
}

// Decode is the inverse of Encode. It ignores unknown fields. Its errors are of kind Invalid.
func Decode[M Message](data []byte) (M, error) {
	var m, none M
	if err := json.Unmarshal(data, &m); err != nil {
		return none, block.Wrap(block.Invalid, err, "message about leaders")
	}
	return m, nil
}
