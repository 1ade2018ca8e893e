package access

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// lapseTicks is how many seconds a host must be gone before another one may take its place.
const lapseTicks = 10

// hostTracker tracks which hosts have opened volumes at this gateway, and how long hosts with exclusive
// use have been disconnected.
type hostTracker struct {
	ctx    context.Context // ends all countdowns
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	mu     sync.Mutex
	uses   map[*Use]meta.Host
	latest map[block.VolumeID]admittedState
	// gone holds the seconds left until an absent host may be replaced. An expired countdown stays at 1.
	gone map[absentHost]int
}

// admittedState is a volume's state at the time when its last client was admitted.
type admittedState struct {
	volume    *gateway.Volume // identifies the attachment
	admission meta.Admission
	epoch     block.Epoch
}

// absentHost identifies a host that is admitted to a volume but not connected.
type absentHost struct {
	volume block.VolumeID
	host   string
}

func newHosts() *hostTracker {
	h := &hostTracker{uses: map[*Use]meta.Host{}, latest: map[block.VolumeID]admittedState{},
		gone: map[absentHost]int{}}
	h.ctx, h.cancel = context.WithCancel(context.Background())
	return h
}

// stop cancels all countdowns and waits for them to end.
func (h *hostTracker) stop() {
	h.cancel()
	h.tasks.Wait()
}

// add records a use.
func (h *hostTracker) add(u *Use, who meta.Host, a meta.Admission, epoch block.Epoch) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.uses[u] = who
	h.latest[u.handle.Geometry().ID] = admittedState{u.handle.Volume, a, epoch}
}

// remove removes a use, and returns how many uses of the volume its host still has. It returns -1 if the
// use was already removed.
func (h *hostTracker) remove(u *Use) (left int) {
	id := u.handle.Geometry().ID
	h.mu.Lock()
	defer h.mu.Unlock()
	who, ok := h.uses[u]
	if !ok {
		return -1
	}
	delete(h.uses, u)
	for other, host := range h.uses {
		if host == who && other.handle.Geometry().ID == id {
			left++
		}
	}
	return left
}

// using returns the host of each use of a volume over a protocol.
func (h *hostTracker) using(id block.VolumeID, protocol string) (all []meta.Host) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for u, host := range h.uses {
		if u.protocol == protocol && u.handle.Geometry().ID == id {
			all = append(all, host)
		}
	}
	return all
}

// present reports whether a host uses the volume here. The caller holds mu.
func (h *hostTracker) present(a absentHost) bool {
	for u, host := range h.uses {
		if host.ID == a.host && u.handle.Geometry().ID == a.volume {
			return true
		}
	}
	return false
}

// known reports whether a client has been admitted here to the volume with that name or UUID.
func (h *hostTracker) known(name string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range h.latest {
		if g := e.volume.Geometry(); strings.EqualFold(g.Name, name) || g.ID.String() == name {
			return true
		}
	}
	return false
}

// of returns the admission and epoch that were recorded for the last client of this attachment.
func (h *hostTracker) of(v *gateway.Volume) (a meta.Admission, epoch block.Epoch, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	e := h.latest[v.Geometry().ID]
	return e.admission, e.epoch, e.volume == v
}

// forget drops the records of volumes that are no longer open.
func (h *hostTracker) forget(open []gateway.OpenVolume) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for id := range h.latest {
		if !slices.ContainsFunc(open, func(o gateway.OpenVolume) bool { return o.Geometry.ID == id }) {
			delete(h.latest, id)
		}
	}
}

// left returns the seconds until another host can replace the hosts of v. It returns 0 if this gateway runs
// no countdown, because one of the hosts is connected here or another gateway has the volume.
func (h *hostTracker) left(v *meta.VolumeMeta) (seconds int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, host := range v.Admission.Hosts {
		n := h.gone[absentHost{v.ID, host.ID}]
		if n == 0 {
			return 0
		}
		seconds = max(seconds, n)
	}
	return seconds
}

// leave records that a host has detached a volume cleanly.
func (h *hostTracker) leave(store meta.Store, a absentHost, epoch block.Epoch) {
	h.tasks.Go(func() {
		ctx, cancel := context.WithTimeout(h.ctx, recordTime)
		defer cancel()
		if meta.LeaveHost(ctx, store, a.volume, a.host, epoch) != nil {
			h.await(store, a, epoch)
		}
	})
}

// awaitAll starts a countdown for each of a volume's admitted hosts that is not connected here.
func (h *hostTracker) awaitAll(store meta.Store, v *meta.VolumeMeta) {
	for _, host := range v.Admission.Hosts {
		h.await(store, absentHost{v.ID, host.ID}, v.Epoch)
	}
}

// await starts the countdown for an absent host. The countdown advances only while etcd answers, since
// without etcd no gateway could attach the volume for the host. It does not advance while this gateway is
// paused. It ends if the volume's epoch changes: then a gateway has attached the volume, perhaps for that
// host.
func (h *hostTracker) await(store meta.Store, a absentHost, epoch block.Epoch) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.gone[a] > 0 || h.present(a) || h.ctx.Err() != nil {
		return
	}
	h.gone[a] = lapseTicks
	h.tasks.Go(func() {
		defer func() {
			h.mu.Lock()
			defer h.mu.Unlock()
			delete(h.gone, a)
		}()
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
			case <-h.ctx.Done():
				return
			}
			if over, err := h.tick(store, a, epoch); over && err == nil {
				return
			}
		}
	})
}

// tick advances the countdown by one second, and reports whether the countdown is over.
func (h *hostTracker) tick(store meta.Store, a absentHost, epoch block.Epoch) (over bool, err error) {
	ctx, cancel := context.WithTimeout(h.ctx, recordTime)
	defer cancel()
	v, err := meta.GetVolume(ctx, store, a.volume)
	switch {
	case errors.Is(err, block.NotFound):
		return true, nil
	case err != nil:
		return false, err
	case v.Epoch != epoch || v.Admission.Lapsed || !v.Admission.Has(a.host):
		return true, nil
	}
	back, replaced, allGone := h.count(a, v.Admission.Hosts)
	switch {
	case back:
		return true, nil
	case replaced:
		return true, meta.LeaveHost(ctx, store, a.volume, a.host, epoch)
	case allGone:
		return true, meta.LapseHosts(ctx, store, a.volume, epoch)
	}
	return false, nil
}

// count advances an absent host's countdown by one second. back is true if the host has reconnected. The other
// results are set only once the countdown has expired: replaced is true if the other host of a live migration is
// connected here, and allGone is true if the countdowns of all hosts have expired.
func (h *hostTracker) count(a absentHost, all []meta.Host) (back, replaced, allGone bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.present(a) {
		return true, false, false
	}
	if h.gone[a] > 1 {
		h.gone[a]--
		return false, false, false
	}
	allGone = true
	for _, host := range all {
		other := absentHost{a.volume, host.ID}
		replaced = replaced || h.present(other)
		allGone = allGone && h.gone[other] == 1
	}
	return false, replaced, allGone
}
