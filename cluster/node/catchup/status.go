package catchup

import (
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// Status reports the progress of filling a replica that fell behind the start of its group's log.
type Status struct {
	// From is the node that sends the data; 0 while the copy waits.
	From block.NodeID
	// Done is the number of chunks that are complete, out of Total. Total is 0 until the chunk tables
	// have been compared.
	Done, Total int
	// Bytes is the amount of data received so far. TotalBytes is an estimate of the total.
	Bytes, TotalBytes int64
	// Left is the estimated remaining time at the recent pace; 0 if unknown.
	Left time.Duration
}

func (in *replicaInstall) status() *Status {
	s := &Status{Bytes: in.bytes}
	if in.view == 0 || in.copy == nil {
		return s
	}
	s.From = in.from
	s.Done, s.Total = in.copy.Chunks()
	s.TotalBytes = in.total
	if s.Done > 0 {
		s.Left = in.pacing.speed.Takes(int64(s.Total - s.Done))
		s.TotalBytes = in.bytes * int64(s.Total) / int64(s.Done)
	}
	return s
}

// Status returns the progress of a replica's copy, or nil if it has none.
func (rc *Receiver) Status(rep Replica) *Status {
	if in := rc.all[rep.Key().Group]; in != nil && in.rep == rep {
		return in.status()
	}
	return nil
}

// Health returns the progress of all copies, for a node's report.
func (rc *Receiver) Health() (copies []wire.CopyHealth) {
	for _, waits := range []bool{false, true} { // running copies first, since the report may be truncated
		for _, id := range slices.Sorted(maps.Keys(rc.all)) {
			if in := rc.all[id]; in.active != waits {
				c := in.status()
				copies = append(copies, wire.CopyHealth{
					Group:       id,
					Replica:     in.rep.Key().Replica,
					From:        c.From,
					Done:        uint32(c.Done),
					Total:       uint32(c.Total),
					Bytes:       c.Bytes,
					TotalBytes:  c.TotalBytes,
					LeftSeconds: uint32(c.Left.Round(time.Second) / time.Second),
				})
			}
		}
	}
	return copies
}
