package rdma

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"

	"firn.io/firn/cluster/transport"
)

// negotiate makes trials until one succeeds, and then watches the channel. It returns why the connection must end.
func (c *conn) negotiate() error {
	n, err := c.exchange(note{noteName, []byte(c.service.opts.Name)})
	if err != nil {
		return err
	}
	if n.kind != noteName {
		return errProtocol
	}
	c.state.Store(&Connection{Peer: plain(string(n.body)), Transport: TCP, Reason: errUntried.Error()})
	if c.remote.Dialled {
		return c.lead(c.service.route(c.remote.Addr))
	}
	for c.out.Load() == nil {
		// The result of a trial is in c.out and c.state.
		switch n, err := c.hear(); {
		case err != nil:
			return err
		case n.kind == noteTrial:
			_ = c.try(c.service.sharedDriver(), true)
		case n.kind != noteProbe:
			return errProtocol
		case c.service.acceptedProbes.acquire(c.ctx) == nil:
			_ = c.probe()
			c.service.acceptedProbes.release()
		}
	}
	return c.watch(func(error) {})
}

// lead is the dialler's part of negotiate.
func (c *conn) lead(r *route) error {
	for c.out.Load() == nil {
		if err := r.lastProblem(); err != nil {
			c.show(TCP, err.Error())
		}
		if err := r.turn.acquire(c.ctx); err != nil {
			return err
		}
		if err := r.awaitRetry(c.ctx); err != nil {
			r.turn.release()
			return err
		}
		if err := c.attempt(r.lastProblem() != nil); err != nil {
			r.failed(err, 0)
		} else {
			r.succeeded()
		}
		r.turn.release()
	}
	// Every end counts as a failure: if the other side finds the fabric broken, this one only sees it hang up.
	since := r.times.now()
	return c.watch(func(err error) { r.failed(err, r.times.now().Sub(since)) })
}

// attempt begins a trial. A route that is suspect must pass a probe first.
func (c *conn) attempt(suspect bool) error {
	if suspect {
		if err := c.service.dialledProbes.acquire(c.ctx); err != nil {
			return err
		}
		c.say(note{kind: noteProbe})
		err := c.probe()
		if c.service.dialledProbes.release(); err != nil {
			return err
		}
	}
	c.say(note{kind: noteTrial})
	return c.try(c.service.sharedDriver(), true)
}

// probe makes a trial in a driver of its own. If UCX aborts, no other connection notices.
func (c *conn) probe() error {
	d := c.service.startDriver()
	defer d.stop(errClosed)
	return c.try(d, false)
}

// watch waits until an upgraded connection or its channel ends, reports why, and then ends both.
func (c *conn) watch(report func(error)) error {
	ch := c.out.Load()
	select {
	case <-c.ctx.Done():
		ch.fail(errClosed)
	case <-ch.ctx.Done():
	}
	err := context.Cause(ch.ctx)
	if !errors.Is(err, errClosed) && c.service.ctx.Err() == nil {
		c.service.fallbacks.Add(1)
		c.service.opts.Log.Warn("RDMA has failed: the connection falls back to TCP", "peer", c.state.Load().Peer,
			"err", err)
	}
	report(err)
	c.end(err)
	ch.close()
	return err
}

// try runs on both sides at once, and has the same outcome on both. They swap addresses, send each other some
// parts, and swap verdicts. With keep, a success upgrades the connection.
func (c *conn) try(d *driver, keep bool) error {
	var ours, description []byte
	ch, err := d.newChannel()
	if err == nil {
		defer context.AfterFunc(c.ctx, func() { ch.fail(errClosed) })()
		ours, err = ch.ask(doOpen)
	}
	theirs, err := c.agree(ours, err)
	if err == nil {
		if err = ch.test(ours, theirs); err == nil && keep {
			description, err = ch.ask(doDescribe)
			c.in.Store(ch) // the other side may send as soon as it has the verdict
		}
		_, err = c.agree(nil, err)
	}
	s, before := c.service, c.state.Load()
	if err != nil && c.ctx.Err() == nil {
		s.failedTrials.Add(1)
		if c.show(TCP, err.Error()); *c.state.Load() != *before {
			s.opts.Log.Warn("a trial of RDMA has failed: the connection stays on TCP", "peer", before.Peer, "err", err)
		}
	}
	switch {
	case !keep || ch == nil:
	case err != nil:
		c.in.Store(nil)
		ch.close()
	default:
		c.out.Store(ch)
		c.show(transportOf(string(description)), "")
		s.opts.Log.Info("a connection is upgraded", "peer", before.Peer, "transport", c.state.Load().Transport)
	}
	return err
}

// test connects the channel, and checks an eager part and a rendezvous in each direction. Their bytes follow from
// the sender's address, which is new each time, so what an earlier trial has left in a buffer does not pass.
func (c *channel) test(ours, theirs []byte) error {
	if len(theirs) == 0 {
		return errProtocol
	}
	defer c.limit(c.driver.service.times.trial).Stop()
	c.command(doConnect, theirs)
	for _, n := range []int{eagerBytes / 8, eagerBytes} {
		if err := c.swap(pattern(ours, n), pattern(theirs, n)); err != nil {
			return err
		}
	}
	return c.await(&c.out, (*transfers).idle)
}

func pattern(seed []byte, n int) []byte {
	p := make([]byte, n)
	_, _ = rand.NewChaCha8(sha256.Sum256(seed)).Read(p) // it cannot fail
	return p
}

// swap sends one part, and checks the one that arrives.
func (c *channel) swap(give, want []byte) error {
	out, err := c.reserved(len(give))
	if err != nil {
		return err
	}
	defer out.Release()
	copy(out.Bytes(), give)
	if err := c.send(out); err != nil {
		return err
	}
	in, err := c.reserved(len(want))
	if err != nil {
		return err
	}
	defer in.Release()
	if err = c.receive(in); err == nil && !bytes.Equal(in.Bytes(), want) {
		return errors.New("payloads arrive damaged over RDMA")
	}
	return err
}

// agree swaps the results of a step. It fails if the step has failed on either side.
func (c *conn) agree(result []byte, failure error) ([]byte, error) {
	ours := note{noteOK, result}
	if failure != nil {
		ours = note{noteFailure, []byte(plain(failure.Error()))}
	}
	switch theirs, err := c.exchange(ours); {
	case err != nil:
		return nil, err
	case failure != nil:
		return nil, failure
	case theirs.kind == noteFailure:
		return nil, fmt.Errorf("on the other side: %s", plain(string(theirs.body)))
	case theirs.kind == noteOK:
		return theirs.body, nil
	}
	c.end(errProtocol)
	return nil, errProtocol
}

func (c *conn) exchange(n note) (note, error) {
	c.say(n)
	return c.hear()
}

func (c *conn) say(n note) {
	if err := c.stream.Send([]transport.Message{n.message()}); err != nil {
		c.end(err)
	}
}

// hear needs no time limit: the other side limits its own steps, and the stream ends if that side is silent.
func (c *conn) hear() (note, error) {
	select {
	case n := <-c.notes:
		return n, nil
	case <-c.ctx.Done():
		return note{}, context.Cause(c.ctx)
	}
}

func (c *conn) show(transport, reason string) {
	c.state.Store(&Connection{Peer: c.state.Load().Peer, Transport: transport, Reason: plain(reason)})
}

// lane matches a line such as "lane[0]:  2:rc_verbs/rxe0:1.0 md[1] -> ...".
var lane = regexp.MustCompile(`lane\[\d+\]: +\d+:(\S+)\.\d+ `)

// transportOf sums up UCX's description of an endpoint.
func transportOf(description string) string {
	var lanes []string
	for _, m := range lane.FindAllStringSubmatch(description, -1) {
		lanes = append(lanes, m[1])
	}
	slices.Sort(lanes)
	return plain(strings.TrimSpace("ucx " + strings.Join(slices.Compact(lanes), ",")))
}
