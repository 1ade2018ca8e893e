package targets

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
)

// caller returns who an initiator is: its CHAP account, or else its local user. Its name proves nothing.
func (v *Server) caller(who iscsi.Initiator, target string) access.Caller {
	c := access.Caller{Protocol: Protocol, Detail: "initiator " + who.Name + ", target " + target}
	if who.User != "" {
		c.Names, c.From = []string{authz.CHAPPrefix + who.User}, who.Addr.String()
	} else if who.Socket != nil {
		c.Principal = v.gate.LocalUser(who.Socket)
	}
	return c
}

// loggedError is a refusal that the gate has logged.
type loggedError struct{ error }

func (e loggedError) Unwrap() error { return e.error }

func geometryOf(c *meta.ISCSIConfig, l meta.ISCSILUN) block.Geometry {
	return block.Geometry{ID: l.Volume, ReadOnly: c.Snapshots[l.Volume]}
}

// allowsAny reports whether the caller has a right to one of the LUNs, or to all volumes.
func (v *Server) allowsAny(ctx context.Context, who access.Caller, right authz.Right, luns []meta.ISCSILUN) bool {
	return v.gate.Guard().Allows(who.Principal, right, authz.Volume{}) ||
		slices.ContainsFunc(luns, func(l meta.ISCSILUN) bool {
			return v.gate.Allows(ctx, who, right, block.Geometry{ID: l.Volume})
		})
}

// mayEnter refuses a caller that may read none of a target's LUNs.
func (v *Server) mayEnter(ctx context.Context, c *meta.ISCSIConfig, who access.Caller, luns []meta.ISCSILUN) error {
	if len(luns) == 0 || v.allowsAny(ctx, who, authz.Read, luns) {
		return v.gate.Valid(who)
	}
	if _, err := v.gate.Permit(ctx, who, authz.Read, geometryOf(c, luns[0])); err != nil {
		return loggedError{err}
	}
	return nil
}

// open returns a LUN for the session, which ends if the permit lapses. The initiator then logs in again, and gets
// what is left to it.
func (e *targetUse) open(ctx context.Context, l permittedLUN) (iscsi.LUN, error) {
	lun, err := e.v.enter(ctx, l.ISCSILUN)
	if err != nil {
		return lun, err
	}
	leave := lun.Close
	release, err := e.v.gate.Hold(l.permit, func() { e.who.Socket.Close() })
	if err != nil {
		leave()
		return iscsi.LUN{}, loggedError{err}
	}
	lun.ReadOnly, lun.Close = l.permit.Reader, func() { release(); leave() }
	return lun, nil
}

// refused adds a login that a target's rules or CHAP have refused to the audit log.
func (v *Server) refused(who iscsi.Initiator, target string, why error) {
	if _, logged := errors.AsType[loggedError](why); !logged {
		v.gate.Refused(v.caller(who, target), why)
	}
}
