// Package activity records what clients do with the volumes of a gateway: how much they read and
// write, and how long they wait for it.
package activity

import (
	"strings"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

const (
	// Interval is the time that one sample covers. Samples is the number of samples in a history: one hour.
	Interval = 10 * time.Second
	Samples  = 360
	// MaxVolumes bounds the volumes that have their own history. Further volumes count only in the total.
	MaxVolumes = 256
	// beat is the time between two readings of the volumes' statistics. Recorder.Now reports on the latest such
	// period.
	beat = 2 * time.Second
)

// Recorder records the activity of a gateway. Any goroutine may call its methods. The messages
// that they return are shared: do not change them.
type Recorder struct {
	attached func() []gateway.OpenVolume

	mu      sync.Mutex
	volumes map[block.VolumeID]*volumeActivity
	// others holds, by protocol, the latencies of all volumes without an entry in the volumes map, including
	// those whose entry was dropped.
	others map[string]*Times
	all    activityTrack
	seen   map[block.VolumeID]gateway.Stats // stats of the attached volumes at the last beat

	last    time.Time // the last beat
	now     *api.Activity
	rates   []*api.VolumeActivity
	beats   int       // since the last sample
	samples int       // taken so far; each track has sample n at n%Samples
	begin   time.Time // start of the period that the next sample covers
}

// volumeActivity is a volume that has clients here, or had some in the last hour.
type volumeActivity struct {
	activityTrack
	name     string
	times    map[string]*Times // by protocol
	uses     int               // calls of Recorder.Times whose done has not been called
	attached bool              // at the last beat
	idle     int               // samples since it was last attached or used
}

// New returns a Recorder for a gateway that serves the given protocols. attached returns the volumes
// that the gateway has attached.
func New(attached func() []gateway.OpenVolume, protocols ...string) *Recorder {
	r := &Recorder{attached: attached, volumes: map[block.VolumeID]*volumeActivity{}, others: map[string]*Times{},
		now: &api.Activity{}}
	for _, p := range protocols {
		timesOf(r.others, p) // so that metrics have these series from the start
	}
	return r
}

// Start records until stop is called.
func (r *Recorder) Start() (stop func()) {
	end, over := make(chan struct{}), make(chan struct{})
	r.start(time.Now())
	go func() {
		defer close(over)
		ticker := time.NewTicker(beat)
		defer ticker.Stop()
		for {
			select {
			case now := <-ticker.C:
				r.beat(now)
			case <-end:
				return
			}
		}
	}()
	return func() {
		close(end)
		<-over
	}
}

func (r *Recorder) start(now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.last, r.begin = now, now
}

// beat records what happened since the last beat, and ends a sample when it is complete.
func (r *Recorder) beat(now time.Time) {
	attached := r.attached()
	r.mu.Lock()
	defer r.mu.Unlock()
	p := samplePeriod{r.last, now}
	r.last = now
	for _, v := range r.volumes {
		v.attached = false
	}
	seen, sum := make(map[block.VolumeID]gateway.Stats, len(attached)), &api.Activity{}
	r.rates = nil // callers of Now may still use the previous ones
	for _, a := range attached {
		id, done := a.Geometry.ID, countsSince(r.seen[a.Geometry.ID], a.Stats)
		seen[id] = a.Stats
		add(sum, done)
		if v := r.volumes[id]; v != nil {
			v.attached, v.name = true, a.Geometry.Name
			r.rates = append(r.rates, &api.VolumeActivity{Name: v.name, Id: id.String(),
				Clients: uint32(a.Clients), Activity: v.beat(p, done, requests(v.times))})
		}
	}
	r.seen = seen
	r.now = r.all.beat(p, sum, r.requests())
	if r.beats++; r.beats < int(Interval/beat) {
		return
	}
	at, whole := r.samples%Samples, samplePeriod{r.begin, now}
	r.samples, r.beats, r.begin = r.samples+1, 0, now
	r.all.endSample(whole, at)
	for id, v := range r.volumes {
		v.endSample(whole, at)
		if v.idle++; v.attached || v.uses > 0 {
			v.idle = 0
		}
		if v.idle > Samples {
			r.drop(id)
		}
	}
}

// requests returns the requests of all volumes so far.
func (r *Recorder) requests() latencyCounts {
	all := requests(r.others)
	for _, v := range r.volumes {
		all.add(v.times)
	}
	return all
}

// drop forgets a volume. The totals still count its requests.
func (r *Recorder) drop(id block.VolumeID) {
	for protocol, t := range r.volumes[id].times {
		timesOf(r.others, protocol).add(t)
	}
	delete(r.volumes, id)
}

// Times returns the histograms for the requests to a volume over a protocol. Call done after the last
// request.
func (r *Recorder) Times(g block.Geometry, protocol string) (t *Times, done func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	v := r.volumes[g.ID]
	if v == nil {
		if len(r.volumes) >= MaxVolumes && !r.freeUpSpace() {
			return timesOf(r.others, protocol), func() {}
		}
		v = &volumeActivity{name: g.Name, times: map[string]*Times{}}
		r.volumes[g.ID] = v
	}
	v.uses++
	return timesOf(v.times, protocol), sync.OnceFunc(func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		v.uses--
	})
}

// freeUpSpace evicts the least recently used of the volumes that are neither attached nor in use. It
// reports whether there was one.
func (r *Recorder) freeUpSpace() bool {
	var oldest block.VolumeID
	idle := -1
	for id, v := range r.volumes {
		if v.uses == 0 && !v.attached && v.idle > idle {
			oldest, idle = id, v.idle
		}
	}
	if idle < 0 {
		return false
	}
	r.drop(oldest)
	return true
}

// Now returns what clients did in the last few seconds: in total, and for each attached volume.
func (r *Recorder) Now() (all *api.Activity, volumes []*api.VolumeActivity) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.now, r.rates
}

// History returns the last hour's samples, oldest first, for the volume with that name or UUID, or for all
// volumes if volume is empty. All histories have the same timestamps. The result is empty for a volume that
// has had no client here for an hour, or that is not tracked because MaxVolumes was reached.
func (r *Recorder) History(volume string) []*api.Activity {
	r.mu.Lock()
	defer r.mu.Unlock()
	t := &r.all
	if volume != "" {
		if t = r.find(volume); t == nil {
			return nil
		}
	}
	out := make([]*api.Activity, 0, Samples)
	for n := max(0, r.samples-Samples); n < r.samples; n++ {
		s, all := t.samples[n%Samples], r.all.samples[n%Samples]
		if s == nil { // before the volume's first client
			s = &api.Activity{EndMilliseconds: all.EndMilliseconds, LengthMilliseconds: all.LengthMilliseconds}
		}
		out = append(out, s)
	}
	return out
}

// find returns the track of a volume, or nil. If two volumes have had the same name, the most
// recently used one wins.
func (r *Recorder) find(volume string) (t *activityTrack) {
	idle := 0
	for id, v := range r.volumes {
		if id.String() == volume {
			return &v.activityTrack
		}
		if strings.EqualFold(v.name, volume) && (t == nil || v.idle < idle) {
			t, idle = &v.activityTrack, v.idle
		}
	}
	return t
}
