package attach

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

const (
	// batchQueries is how many exports are queried on one connection. Firn's servers allow 32 options.
	batchQueries = 25
	// roundQueries is how many exports are queried at one server in each round. Further ones take turns.
	roundQueries = 4 * batchQueries
)

// Survey queries servers on behalf of many devices. On their own, 500 devices would make 250 connections and TLS
// handshakes a second. In each round, every device learns whether its server answers, and up to roundQueries devices
// of each server learn their size. The zero value is ready for use.
type Survey struct {
	mu      sync.Mutex
	members map[*Device]*surveyMember
	rounds  uint64
	// busy has the groups whose last round has not ended.
	busy sync.Map
}

type surveyMember struct {
	d        *Device
	findings chan finding
	// asked is the last round that queried the device's export.
	asked uint64
}

// surveyGroup identifies devices that can share a connection.
type surveyGroup struct{ server, credentials string }

// finding is the outcome of a round for one device.
type finding struct {
	// unknown means that the device has to ask for itself.
	unknown bool
	// relist means that the device's list of servers may be out of date.
	relist bool
	// server and incarnation are those of the device when the round began.
	server      string
	incarnation uint64
	// export and err are both nil if the server has answered for other devices.
	export *client.Export
	err    error
}

// surveyQuery is a device's part in one round.
type surveyQuery struct {
	*surveyMember
	finding
}

func (q surveyQuery) report() {
	select {
	case q.findings <- q.finding:
	default: // the device is busy with an earlier one
	}
}

func (s *Survey) join(d *Device) <-chan finding {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.members == nil {
		s.members = map[*Device]*surveyMember{}
	}
	s.members[d] = &surveyMember{d: d, findings: make(chan finding, 1)}
	return s.members[d].findings
}

func (s *Survey) leave(d *Device) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.members, d)
}

// Run queries the servers until ctx ends.
func (s *Survey) Run(ctx context.Context) {
	tick := time.NewTicker(probeEvery)
	defer tick.Stop()
	var tasks sync.WaitGroup
	defer tasks.Wait()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			s.startRound(ctx, &tasks)
		}
	}
}

// startRound starts one task for each group, so that a slow server delays no other.
func (s *Survey) startRound(ctx context.Context, tasks *sync.WaitGroup) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rounds++
	groups := map[surveyGroup][]surveyQuery{}
	for d, m := range s.members {
		d.mu.Lock()
		q := surveyQuery{m, finding{unknown: d.apart.Load(), server: d.status.Gateway,
			incarnation: d.status.Incarnation}}
		d.mu.Unlock()
		if g := (surveyGroup{q.server, d.cfg.Credentials}); q.unknown {
			q.report()
		} else {
			groups[g] = append(groups[g], q)
		}
	}
	for g, all := range groups {
		if _, busy := s.busy.LoadOrStore(g, true); busy {
			continue
		}
		slices.SortFunc(all, func(a, b surveyQuery) int { return cmp.Compare(a.asked, b.asked) })
		due := all[:min(len(all), roundQueries)]
		for _, q := range due {
			q.asked = s.rounds
		}
		tasks.Go(func() {
			defer s.busy.Delete(g)
			askGroup(ctx, all, due)
		})
	}
}

// askGroup queries the exports of due, which is a part of all, and reports to all.
func askGroup(ctx context.Context, all, due []surveyQuery) {
	var batches sync.WaitGroup
	var failures [roundQueries / batchQueries]error
	for i, batch := range slices.Collect(slices.Chunk(due, batchQueries)) {
		batches.Go(func() { failures[i] = askBatch(ctx, batch) })
	}
	batches.Wait()
	works := slices.ContainsFunc(due, func(q surveyQuery) bool { return q.export != nil })
	servers := all[0].d.cfg.Servers() // a Directory may read files for this
	for _, q := range all {
		q.d.mu.Lock()
		q.relist = !slices.Equal(servers, q.d.status.Gateways)
		q.d.mu.Unlock()
		if !works {
			q.err = cmp.Or(failures[:]...)
			q.unknown = q.err == nil
		}
		q.report()
	}
}

// askBatch queries exports on one connection, and fills in their findings. It stops at the first query that fails.
// It returns only errors that concern the whole server.
func askBatch(ctx context.Context, batch []surveyQuery) error {
	reached := false
	err := batch[0].d.query(ctx, batch[0].server, func(info infoFunc) error {
		reached = true
		for i := range batch {
			q := &batch[i]
			export, err := info(q.d.export())
			if refusedAs(err, wire.RepErrCutOff) {
				q.unknown = true
				continue // the other devices must learn it in this round, too
			}
			if q.unknown = err != nil || backendOf(export, q.d.cfg) != q.d.Status().Backend; err != nil {
				return err
			}
			q.export = &export
		}
		return nil
	})
	if reached && !refusedAs(err, wire.RepErrShutdown) {
		return nil
	}
	return err
}
