package sim

import (
	"errors"
	"fmt"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/test/stamp"
)

const (
	churnBytes   = 8 << 20 // the part of the volume that is used
	churnSize    = 1 << 30 // so large that the volume needs groups of its own
	churnWrites  = 40
	churnPause   = 50 * time.Millisecond
	churnPatient = 12 * time.Second // timeout of one step
)

// churner repeatedly creates, writes and deletes a volume while the load runs, always under the same
// name. Each new volume must read as zero, and no block of a deleted volume may stay live.
type churner struct {
	c       *Cluster
	step    churnStep
	since   clock.Instant // start of the step
	id      block.VolumeID
	g       *process
	volume  *gateway.Volume
	history *stamp.History
	writes  int
	stopped bool
	deleted int
	fault   error
}

type churnStep uint8

const (
	churnCreate churnStep = iota
	churnAwait
	churnAttach
	churnWrite
	churnDelete
	churnGone
	churnRest
)

const churnName = "churn"

// poll does the work of the current step and reschedules itself.
func (h *churner) poll() {
	c := h.c
	if h.stopped && h.step == churnCreate {
		return
	}
	c.World.At(c.World.Now().Add(churnPause), h.poll)
	late := c.World.Now().Sub(h.since) > churnPatient
	switch h.step {
	case churnRest: // some pauses are long enough for the deleted volume's groups to be removed
		if c.World.Rand().IntN(8) == 0 || h.stopped {
			h.enter(churnCreate)
		}
	case churnCreate:
		h.id = block.VolumeID(c.uuid())
		_, err := meta.CreateVolume(c.ctx, c.Meta.Client(),
			meta.NewVolume{ID: h.id, Name: churnName, SizeBytes: churnSize, Replicas: c.volume.Replicas})
		switch {
		case err == nil:
			h.enter(churnAwait)
		case errors.Is(err, block.Exists): // a restored backup of the metadata has brought back an earlier volume
			h.enter(churnDelete)
		}
	case churnAwait:
		v, err := meta.GetVolume(c.ctx, c.Meta.Client(), h.id)
		if a := c.attached(); err == nil && v.State == meta.Ready && a != nil {
			h.g = a.process
			h.enter(churnAttach)
			h.g.client.For(h.id).Loop().Post(h.attach)
		} else if late || errors.Is(err, block.NotFound) {
			h.enter(churnDelete)
		}
	case churnAttach, churnWrite:
		if h.g.seat.process != h.g || late {
			h.volume = nil
			h.enter(churnDelete)
		}
	case churnDelete:
		name := churnName
		if v, err := meta.GetVolume(c.ctx, c.Meta.Client(), h.id); err == nil {
			name = v.Name // a volume that a restore has brought back may have another name
		}
		switch _, err := meta.DeleteVolume(c.ctx, c.Meta.Client(), name); {
		case err == nil || errors.Is(err, block.NotFound):
			h.enter(churnGone)
		case errors.Is(err, block.Busy) && late:
			c.force(h.id)
			h.since = c.World.Now()
		}
	case churnGone:
		if _, err := meta.GetVolume(c.ctx, c.Meta.Client(), h.id); errors.Is(err, block.NotFound) {
			h.deleted++
			h.enter(churnRest)
		} else if late { // a restored backup of the metadata does not know of the deletion
			h.enter(churnDelete)
		}
	}
}

func (h *churner) enter(s churnStep) { h.step, h.since = s, h.c.World.Now() }

func (h *churner) attach() {
	c, id := h.c, h.id
	h.g.client.For(id).StartAttach(c.ctx, id, func(a *cluster.Attachment, err error) {
		switch {
		case err != nil && h.step == churnAttach && h.id == id:
			h.enter(churnDelete)
		case err != nil:
		case h.step != churnAttach || h.id != id:
			a.Close(func(error) {})
		default:
			h.history, h.writes = stamp.NewHistory(id), 0
			v := gateway.NewVolume(a.Loop(), a, nil, nil)
			h.volume = v
			h.enter(churnWrite)
			h.read(v, func() { h.write(v) })
		}
	})
}

// read reads and checks the part of the volume that is used.
func (h *churner) read(v *gateway.Volume, then func()) {
	rd := h.history.BeginRead(0)
	v.ReadAsync(h.c.ctx, 0, churnBytes, func(p []byte, err error) {
		if err != nil {
			rd.Failed()
			return
		}
		if err := rd.Check(p); err != nil && h.fault == nil {
			h.fault = fmt.Errorf("volume %v, which is one of many of the same name: %w", h.id, err)
		}
		if h.volume == v {
			then()
		}
	})
}

// write writes one piece after the other, reads the whole volume, and detaches it.
func (h *churner) write(v *gateway.Volume) {
	if h.volume != v {
		return
	}
	if h.writes == churnWrites {
		h.read(v, func() {
			h.volume = nil
			v.Detach(func(error) {})
			h.enter(churnDelete)
		})
		return
	}
	h.writes++
	const sectors = churnBytes / stamp.SectorBytes
	n := 1 + h.c.World.Rand().Int64N(64)
	from := h.c.World.Rand().Int64N(sectors - n)
	p := make([]byte, n*stamp.SectorBytes)
	wr := h.history.Begin(1, from, n, p)
	v.WriteAsync(h.c.ctx, p, from*stamp.SectorBytes, func(err error) {
		if err != nil {
			wr.Unknown()
			return // churner.poll abandons the step when it times out
		}
		wr.Acked()
		h.write(v)
	})
}
