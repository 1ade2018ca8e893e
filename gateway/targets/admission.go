package targets

import (
	"context"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
)

// Protocol is the name of iSCSI in metrics.
const Protocol = "iscsi"

// hostOf returns an initiator as a host, whose name it supplies.
func hostOf(initiator string) meta.Host { return meta.Host{ID: initiator, Name: initiator} }

// mayUse returns an error of kind Denied if only other hosts may use a volume (F9).
func (v *Server) mayUse(ctx context.Context, id block.VolumeID, who iscsi.Initiator, reader bool) error {
	ctx, cancel := context.WithTimeout(ctx, configTime)
	defer cancel()
	return v.gate.Admit(ctx, id, access.Client{Protocol: Protocol, Visitor: meta.Visitor{Host: hostOf(who.Name)},
		Initiator: true, Reader: reader}, v.view.admission(id))
}

type permittedLUN struct {
	meta.ISCSILUN
	permit access.Permit
}

// permitted returns the LUNs whose volumes the session may use. If it may use none of them, the error says why.
func (e *targetUse) permitted(ctx context.Context, c *meta.ISCSIConfig) (out []permittedLUN, refused error) {
	luns, err := e.wanted(ctx, c)
	if err != nil {
		return nil, err
	}
	for _, l := range luns {
		if !e.v.gate.Allows(ctx, e.caller, authz.Read, geometryOf(c, l)) {
			continue
		}
		p, err := e.v.gate.Permit(ctx, e.caller, authz.Read, geometryOf(c, l))
		if err == nil {
			err = e.v.mayUse(ctx, l.Volume, e.who, p.Reader)
		}
		if err != nil {
			e.v.log.Warn("a LUN is hidden from an initiator", "uuid", l.Volume, "initiator", e.who.Name, "err", err)
			refused = err
			continue
		}
		out = append(out, permittedLUN{l, p})
	}
	if len(out) > 0 {
		return out, nil
	}
	return out, refused
}

// Users implements access.Frontend.
func (v *Server) Users(id block.VolumeID) (initiators []meta.Host) {
	u := v.find(id)
	if u == nil {
		return nil
	}
	c := v.config.latest()
	for _, s := range v.Sessions() {
		has := s.Target == AutomaticName(u.name)
		if t := c.Targets[s.Target]; t != nil {
			has = slices.ContainsFunc(t.LUNs, func(l meta.ISCSILUN) bool { return l.Volume == id })
		}
		if has {
			initiators = append(initiators, hostOf(s.Initiator))
		}
	}
	return initiators
}

// admission returns who may use a volume, as last seen.
func (w *iscsiView) admission(id block.VolumeID) meta.Admission {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.admissions[id]
}

// admit records who may use a volume, and reports whether the list of hosts has changed.
func (w *iscsiView) admit(id block.VolumeID, a meta.Admission) (changed bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	changed = !slices.Equal(w.admissions[id].Hosts, a.Hosts)
	if delete(w.admissions, id); len(a.Hosts) > 0 {
		w.admissions[id] = a
	}
	return changed
}
