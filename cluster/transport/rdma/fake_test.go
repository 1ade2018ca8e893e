package rdma

import (
	"errors"
	"fmt"
	"io"
	"net"
	"sync"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
)

type fault int

const (
	healthy  fault = iota
	absent         // drivers cannot be started
	foreign        // drivers speak another version
	aborting       // connecting kills the drivers of both sides
	hanging        // drivers ignore commands
	losing         // no part arrives
	weak           // only the parts of a trial arrive
	damaging       // parts arrive with a wrong byte
)

// fakeFabric runs drivers in this process. A fault belongs to a service.
type fakeFabric struct {
	mu       sync.Mutex
	channels map[string]*fakeChannel // by address
	faults   map[*Service]fault
	commands map[uint32]int
}

func newFabric() *fakeFabric {
	return &fakeFabric{channels: map[string]*fakeChannel{}, faults: map[*Service]fault{}, commands: map[uint32]int{}}
}

type fakeChannel struct {
	service *Service
	events  io.Writer
	id      uint64
	other   *fakeChannel
	closed  bool
	// By number: functions that return the bytes of a part, and the places for them.
	arrived map[uint64]func() []byte
	wanted  map[uint64][]byte
}

func (c *fakeChannel) emit(kind uint32, number uint64, data string) {
	_, _ = c.events.Write(record{kind: kind, channel: c.id, number: number, data: []byte(data)}.append(nil))
}

func (f *fakeFabric) set(s *Service, to fault) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.faults[s] = to
}

func (f *fakeFabric) count(kind uint32) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.commands[kind]
}

type fakeProcess struct {
	net.Conn
	running sync.WaitGroup
}

func (p *fakeProcess) Close() error {
	p.Conn.Close()
	p.running.Wait()
	return errors.New("aborted")
}

func (f *fakeFabric) attach(s *Service) {
	s.spawn = func() (io.ReadWriteCloser, error) {
		f.mu.Lock()
		defer f.mu.Unlock()
		ready := record{kind: onReady, number: driverVersion}
		switch f.faults[s] {
		case absent:
			return nil, errors.New("no card")
		case foreign:
			ready.number++
		}
		ours, theirs := net.Pipe()
		p := &fakeProcess{Conn: ours}
		p.running.Go(func() {
			defer theirs.Close()
			_, _ = theirs.Write(ready.append(nil))
			f.serve(s, theirs)
		})
		return p, nil
	}
}

func (f *fakeFabric) serve(s *Service, pipe net.Conn) {
	own := map[uint64]*fakeChannel{}
	for {
		r, err := readRecord(pipe)
		if err != nil {
			break
		}
		if r.kind == doOpen {
			own[r.channel] = &fakeChannel{service: s, events: pipe, id: r.channel,
				arrived: map[uint64]func() []byte{}, wanted: map[uint64][]byte{}}
		}
		if !f.execute(own[r.channel], r) {
			break
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, c := range own {
		c.closed = true
	}
}

func (f *fakeFabric) between(c *fakeChannel) fault {
	return max(f.faults[c.service], f.faults[c.other.service])
}

func (f *fakeFabric) execute(c *fakeChannel, r record) (alive bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.commands[r.kind]++; f.faults[c.service] == hanging {
		return true
	}
	mem := c.service.mem[r.offset:][:r.length]
	switch r.kind {
	case doOpen:
		address := fmt.Sprint(len(f.channels))
		f.channels[address] = c
		c.emit(onAnswer, 0, address)
	case doConnect:
		c.other = f.channels[string(r.data)]
		return f.between(c) != aborting
	case doSendEager:
		kept := append([]byte(nil), mem...)
		c.emit(onSent, r.number, "")
		c.other.arrived[r.number] = func() []byte { return kept }
		f.match(c.other, r.number)
	case doSendRendezvous:
		c.other.arrived[r.number] = func() []byte {
			defer c.emit(onSent, r.number, "")
			return append([]byte(nil), mem...)
		}
		f.match(c.other, r.number)
	case doReceive:
		c.wanted[r.number] = mem
		f.match(c, r.number)
	case doDescribe:
		c.emit(onAnswer, 0, "#   lane[0]:  2:fake/card0:1.0 md[1] -> md[1]/ib am\n")
	case doClose:
		c.closed = true
		c.emit(onClosed, 0, "")
	}
	return true
}

func (f *fakeFabric) match(c *fakeChannel, number uint64) {
	fetch, to := c.arrived[number], c.wanted[number]
	if fetch == nil || to == nil || c.closed || c.other.closed {
		return
	}
	fault := f.between(c)
	if fault == losing || fault == weak && len(to) > eagerBytes {
		return
	}
	if copy(to, fetch()); fault == damaging {
		to[len(to)-1]++
	}
	c.emit(onReceived, number, "")
}

// fakeStream implements link.Stream without a socket, for virtual time. It holds no sender back.
type fakeStream struct {
	in, out chan []transport.Message
	closed  chan struct{}
	close   func()
}

func newStreams() (a, b *fakeStream) {
	there, back := make(chan []transport.Message, 4096), make(chan []transport.Message, 4096)
	closed := make(chan struct{})
	once := sync.OnceFunc(func() { close(closed) })
	return &fakeStream{back, there, closed, once}, &fakeStream{there, back, closed, once}
}

func (s *fakeStream) Close()                                   { s.close() }
func (s *fakeStream) TrySend([]transport.Message) (bool, bool) { return false, false }
func (s *fakeStream) Send(ms []transport.Message) error        { s.out <- ms; return nil }

func (s *fakeStream) Receive([]transport.Message) ([]transport.Message, error) {
	select {
	case ms := <-s.in:
		return ms, nil
	case <-s.closed:
		return nil, link.Lost(io.EOF)
	}
}
