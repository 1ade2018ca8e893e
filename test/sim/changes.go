package sim

import (
	"bytes"
	"errors"
	"fmt"

	"firn.io/firn/cluster"
	"firn.io/firn/internal/block"
)

// checkChanges lists the changes between each pair of snapshots, and checks the list against their
// contents. It skips snapshots that have not been read.
func (z *snapper) checkChanges() error {
	for i, older := range z.shots {
		for _, newer := range z.shots[i+1:] {
			if older.image == nil || newer.image == nil || len(older.image) != len(newer.image) {
				continue // a restored metadata backup may lack a snapshot
			}
			got, err := z.changes(older, newer)
			if z.c.restored && errors.Is(err, block.NotFound) {
				continue
			}
			if err == nil {
				err = z.compareChanges(older, newer, got)
			}
			if err != nil {
				return fmt.Errorf("changes from generation %d to %d: %w", older.Generation, newer.Generation, err)
			}
		}
	}
	return nil
}

// changes returns the state of each block according to the list of changes from older to newer.
func (z *snapper) changes(older, newer *shot) (states []block.ExtentState, err error) {
	c := z.c
	end := int64(len(newer.image))
	var other *seat
	over := false
	if !c.runUntil(recoveryLimit, func() bool { _, other = c.owner(); return other.process != nil }) {
		return nil, fmt.Errorf("no gateway within %v\n%s", recoveryLimit, c.state())
	}
	other.process.loop.Post(func() {
		var a *cluster.Attachment
		var next func()
		next = func() {
			from := block.ChunkAt(int64(len(states)) * block.Size)
			a.Changes(c.ctx, older.Snapshot, from, block.ChunkAt(end-1)+1, func(got []block.Extent, failed error) {
				for _, e := range got {
					for range e.Bytes / block.Size {
						states = append(states, e.State)
					}
				}
				if err = failed; err == nil && int64(len(states))*block.Size < end {
					next()
					return
				}
				a.Close(func(error) { over = true })
			})
		}
		a = other.process.client.OpenSnapshot(c.volume, newer.Snapshot)
		next()
	})
	if !c.runUntil(recoveryLimit, func() bool { return over }) {
		return nil, fmt.Errorf("no answer within %v\n%s", recoveryLimit, c.state())
	}
	return states, err
}

var zeroBlock [block.Size]byte

func (z *snapper) compareChanges(older, newer *shot, got []block.ExtentState) error {
	for i := range len(newer.image) / block.Size {
		was, is := older.image[i*block.Size:][:block.Size], newer.image[i*block.Size:][:block.Size]
		same := bytes.Equal(was, is)
		switch {
		case got[i] == block.Hole && !same:
			return fmt.Errorf("block %d differs, and is not listed", i)
		case got[i] == block.Zero && !bytes.Equal(is, zeroBlock[:]):
			return fmt.Errorf("block %d holds data, and is listed as zeros", i)
		case got[i] != block.Hole:
			z.listed++
		}
		if !same {
			z.differing++
		}
	}
	return nil
}
