package access

import (
	"context"
	"errors"
	"fmt"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// This file holds the steps of an admission (F9). They neither block nor read a clock, so that the simulator
// runs them as they are.

// Client is a host that wants to use a volume.
type Client struct {
	// Protocol names the frontend in metrics.
	Protocol string
	// Visitor has no ID if the host cannot be recognized when it comes back.
	meta.Visitor
	// Session identifies the connections of a client that moves between gateways (F7).
	Session gateway.Session
	// Initiator means that the host is known by its name alone, as in iSCSI. It has neither a session nor a
	// tenure, and is never listed among a volume's hosts: an invitation lets it in for as long as it stands.
	Initiator bool
	// Reader means that the host may not write, and so never takes the place of another one.
	Reader bool
}

func (c Client) verdict(a meta.Admission) meta.Verdict {
	switch {
	case !c.Initiator:
		return a.Judge(c.Visitor)
	case a.Admits(c.Host):
		return meta.Admitted
	case a.Lapsed:
		return meta.Succeeds
	}
	return meta.Refused
}

// release returns the request to the gateway that has the volume, which may consider the client connected (F7).
func (c Client) release() gateway.Release {
	if c.ID == "" || c.Initiator {
		return gateway.Release{}
	}
	return gateway.Release{Cause: gateway.Moved, Session: c.Session}
}

var (
	// ErrRefused means that other hosts use the volume exclusively.
	ErrRefused = errors.New("other hosts use the volume exclusively")
	// ErrHostsChanged means that the volume's hosts changed during an admission, which may be tried again.
	ErrHostsChanged = errors.New("the volume's hosts have changed")
)

// ReplacedError refuses a device for good: it may remember data that others have changed since.
type ReplacedError struct {
	Volume string
	// By names the hosts that use the volume exclusively now, if any do.
	By string
}

func (e *ReplacedError) Error() string {
	what := "was released, reverted or used exclusively by another host, or was rescued"
	if e.By != "" {
		what = "is used exclusively by host " + e.By
	}
	return fmt.Sprintf("since this device was last connected, volume %q %s", e.Volume, what)
}

// Surroundings is what one admission needs from its gateway. Each done is called once, before or after the method
// has returned.
type Surroundings interface {
	// Catalog runs work, which may block.
	Catalog(work func(context.Context, meta.Store) error, done func(error))
	// Vacate ends the volume's attachment, wherever it is. It fails if clients that r does not cover remain.
	Vacate(v meta.VolumeMeta, r gateway.Release, done func(error))
	// EndYield is gateway.Ownership.EndYield.
	EndYield()
	// Attach gets the volume for the client. It is the caller of Enter who ends that use, also after an error.
	Attach(want gateway.Release, done func(error))
	// Reread reads the volume's record after Attach.
	Reread(done func(Attached, error))
}

// Attached is the state of a volume after it was attached for a client.
type Attached struct {
	Admission meta.Admission
	// AttachEpoch is the epoch in the volume's record, and Epoch that of this gateway's attachment.
	AttachEpoch, Epoch block.Epoch
}

// Enter admits a client to a volume and attaches it. v is the volume's record, or nil if etcd does not answer.
//
// The check after the attach is the one that counts. From then on, removing a host takes a new attachment, which
// fences this one.
func Enter(s Surroundings, v *meta.VolumeMeta, c Client, done func(Attached, error)) {
	attach := func(want gateway.Release, err error) {
		if err != nil {
			done(Attached{}, err)
			return
		}
		s.Attach(want, func(err error) {
			if err != nil {
				done(Attached{}, err)
				return
			}
			s.Reread(func(a Attached, err error) {
				if err == nil && !a.Admission.Slots(c.Visitor, a.Epoch) {
					err = ErrHostsChanged
				}
				done(a, err)
			})
		})
	}
	if v == nil {
		attach(c.release(), nil)
		return
	}
	decide(s, *v, c, attach)
}

// decide makes the volume's record admit the client, or says why it cannot. want is the request to send to a
// gateway that has the volume.
func decide(s Surroundings, v meta.VolumeMeta, c Client, done func(want gateway.Release, err error)) {
	id, was := v.ID, v.Admission
	decided := func(err error) {
		want := c.release()
		if err == nil && v.JustReleased() {
			s.EndYield() // the record keeps out the devices that were cut off
		}
		if err == nil && v.Admission.Since > was.Since { // whoever still has the volume serves the previous hosts
			want = gateway.Release{Cause: gateway.Ordered, By: c.Name}
		}
		done(want, err)
	}
	switch verdict := c.verdict(was); {
	case c.Exclusive && c.ID == "":
		decided(block.Errorf(block.Invalid, "a client without a session cannot use a volume exclusively"))
	case verdict == meta.Replaced:
		decided(&ReplacedError{Volume: v.Name, By: was.Names()})
	case c.Reader && verdict != meta.Admitted:
		decided(ErrRefused)
	case verdict == meta.Admitted && was.Lapsed && was.Has(c.ID):
		s.Catalog(func(ctx context.Context, store meta.Store) error { return meta.KeepHosts(ctx, store, id, c.ID) },
			decided)
	case verdict == meta.Admitted:
		decided(nil)
	case verdict == meta.Invited:
		s.Catalog(func(ctx context.Context, store meta.Store) (err error) {
			v, err = meta.JoinHost(ctx, store, id, c.Host)
			return err
		}, decided)
	case verdict == meta.Succeeds:
		succeed(s, &v, c, decided)
	default:
		decided(ErrRefused)
	}
}

// succeed admits a client in place of the volume's hosts, which must all have disconnected. It updates v.
func succeed(s Surroundings, v *meta.VolumeMeta, c Client, done func(error)) {
	var hosts []meta.Host
	replace := func(ctx context.Context, store meta.Store) (err error) {
		*v, err = meta.ReplaceHosts(ctx, store, v.ID, v.Admission, hosts...)
		return err
	}
	vacate := func(err error) {
		if err != nil {
			done(err)
			return
		}
		s.Vacate(*v, c.release(), func(err error) {
			if err != nil {
				done(err)
				return
			}
			s.Catalog(replace, done)
		})
	}
	if !c.Exclusive {
		vacate(nil)
		return
	}
	hosts = []meta.Host{c.Host}
	s.Catalog(func(ctx context.Context, store meta.Store) error { return meta.Require(ctx, store, feature.Exclusive) },
		vacate)
}
