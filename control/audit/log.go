// Package audit keeps a server's audit log: who has changed what, who has connected, and who was refused.
//
// Each entry goes to two places. A file or the server's log has the lasting copy, as one line of JSON. Etcd has the
// latest entries of the whole cluster. No request waits for either of them.
package audit

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/daemon"
)

const (
	// linePause and storePause are the least times between two rounds of writes.
	linePause, storePause = 10 * time.Millisecond, time.Second
	// storeTime bounds a write to etcd, and lastStoreTime all those of a server that stops.
	storeTime, lastStoreTime = 10 * time.Second, time.Second
)

// Config configures a Log.
type Config struct {
	// Log is told when entries cannot be written.
	Log *slog.Logger
	// Server names this process in its entries.
	Server string
	// File gets the lines. If it is empty, Stream does.
	File   string
	Stream io.Writer
}

// Log is the audit log of one process. It is safe for concurrent use.
type Log struct {
	log           *slog.Logger
	session       string
	lines, shared *outlet
	wanted        wantedGrants
	stop          context.CancelFunc
	ticking       sync.WaitGroup
	linesWritten  chan struct{}

	mu         sync.Mutex
	server     string
	entries    uint64
	events     map[Kind]int64
	coalescers map[Kind]*coalescer
}

// Open starts a log, which the caller must close. It fails if the file cannot be opened.
func Open(cfg Config) (*Log, error) {
	write := streamWriter(cfg.Stream)
	if cfg.File != "" {
		file, err := newFile(cfg.File, cfg.Log)
		if err != nil {
			return nil, err
		}
		write = file.write
	}
	ctx, stop := context.WithCancel(context.Background())
	l := &Log{log: cfg.Log, server: cfg.Server, session: rand.Text()[:10], stop: stop, events: map[Kind]int64{},
		lines: newOutlet("file"), shared: newOutlet("etcd"), linesWritten: make(chan struct{}),
		coalescers: map[Kind]*coalescer{Failure: newCoalescer(), Refusal: newCoalescer(), Connection: newCoalescer()}}
	l.ticking.Go(func() { l.tick(ctx) })
	go func() {
		defer close(l.linesWritten)
		l.lines.run(ctx, write, linePause)
		l.finish(context.Background(), l.lines)
	}()
	return l, nil
}

// Close writes the lines that are left. It gives up on a write that still hangs when ctx ends.
func (l *Log) Close(ctx context.Context) error {
	l.stop()
	l.ticking.Wait()
	select {
	case <-l.linesWritten:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Share copies all entries to etcd, the earlier ones too, until stop is called. It may be called once. server is
// the name that the process has in that cluster.
func (l *Log) Share(store meta.Store, server string) (stop func(context.Context) error) {
	l.mu.Lock()
	l.server = server
	l.mu.Unlock()
	life, end := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		l.shared.run(life, func(ctx context.Context, batch []Entry) error {
			ctx, cancel := context.WithTimeout(ctx, storeTime)
			defer cancel()
			if err := l.wanted.save(ctx, store); err != nil {
				return err
			}
			return appendEntries(ctx, store, batch)
		}, storePause)
	})
	return func(ctx context.Context) error {
		end()
		running.Wait()
		ctx, cancel := context.WithTimeout(ctx, lastStoreTime)
		defer cancel()
		l.finish(ctx, l.shared)
		return nil
	}
}

// finish makes the last attempt to write what an outlet has.
func (l *Log) finish(ctx context.Context, o *outlet) {
	if err := l.flush(ctx, o); err != nil {
		waiting, _, _ := o.state()
		l.warnOfLoss(o, int64(waiting), err)
	}
}

func (l *Log) warnOfLoss(o *outlet, lost int64, why error) {
	if lost > 0 {
		l.log.Warn("one copy of the audit log lacks entries", "part", o.name, "entries", lost, "err", why)
	}
}

// Record logs an event. It never blocks.
func (l *Log) Record(event authz.Event) {
	if event.Result == authz.WouldRefuse && l.wanted.add(event.Suggestion()) {
		l.shared.rouse()
	}
	e := entryOf(event)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events[e.Kind]++
	if c := l.coalescers[e.Kind]; c == nil || c.admit(e) {
		l.emit(e)
	}
}

// emit and signed need l.mu.
func (l *Log) emit(e Entry) {
	e = l.signed(e)
	l.lines.add(e)
	l.shared.add(e)
}

func (l *Log) signed(e Entry) Entry {
	l.entries++
	e.Server, e.ID = l.server, fmt.Sprint(l.session, "-", l.entries)
	return e
}

// Flush returns when etcd has all that was recorded before. A nil Log has nothing to write.
func (l *Log) Flush(ctx context.Context) error {
	if l == nil {
		return nil
	}
	return l.flush(ctx, l.shared)
}

func (l *Log) flush(ctx context.Context, o *outlet) error {
	if err := o.flush(ctx); err != nil { // makes room for the counts
		return err
	}
	l.emitCounts(false)
	return o.flush(ctx)
}

// emitCounts logs how many events were only counted, or lost.
func (l *Log) emitCounts(endWindow bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.coalescers {
		for _, e := range c.counts() {
			l.emit(e)
		}
		if endWindow {
			c.nextWindow()
		}
	}
	for _, o := range l.outlets() {
		o.tellLosses(func(lost int64) Entry {
			return l.signed(Entry{Time: time.Now().UTC(), Kind: Change, Who: ownName, Door: ownDoor, Action: "(lost)",
				Result: authz.Failed, Count: lost, Error: "these events could not be written, and are missing here"})
		})
	}
}

func (l *Log) outlets() []*outlet { return []*outlet{l.lines, l.shared} }

// tick ends each window, until ctx ends.
func (l *Log) tick(ctx context.Context) {
	warned := map[*outlet]int64{}
	for ctx.Err() == nil {
		select {
		case <-time.After(window):
			l.emitCounts(true)
			l.wanted.nextWindow()
		case <-ctx.Done():
		}
		for _, o := range l.outlets() {
			_, lost, why := o.state()
			l.warnOfLoss(o, lost-warned[o], why)
			warned[o] = lost
		}
	}
}

var (
	eventsMetric  = daemon.Describe("audit_events_total", "Events for the audit log.", "kind")
	waitingMetric = daemon.Describe("audit_waiting_entries", "Entries that are yet to be written.", "copy")
	lostMetric    = daemon.Describe("audit_lost_events_total", "Events that a copy of the audit log lacks.", "copy")
)

// Metrics returns the log's metrics.
func (l *Log) Metrics() daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		for _, kind := range Kinds {
			l.mu.Lock()
			n := l.events[kind]
			l.mu.Unlock()
			emit(eventsMetric, prometheus.CounterValue, float64(n), string(kind))
		}
		for _, o := range l.outlets() {
			waiting, lost, _ := o.state()
			emit(waitingMetric, prometheus.GaugeValue, float64(waiting), o.name)
			emit(lostMetric, prometheus.CounterValue, float64(lost), o.name)
		}
	}
}
