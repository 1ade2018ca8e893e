package targets

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
)

// AutomaticName returns the name of a volume's automatic target. iSCSI names have no upper case.
func AutomaticName(volume string) string { return iscsi.NamePrefix + strings.ToLower(volume) }

// howToOpen returns the commands that open the volume of an automatic target to every initiator.
func howToOpen(target string) string {
	return fmt.Sprintf("`firn iscsi target create %[1]s --any && firn iscsi lun add %[1]s %[1]s`",
		strings.TrimPrefix(target, iscsi.NamePrefix))
}

// automatic returns an error if the configuration takes away the volume's automatic target of that name.
// An automatic target admits everybody, so it must not bypass the rules of a target or of NBD.
func automatic(c *meta.ISCSIConfig, name string, id block.VolumeID) error {
	if c.Targets[name] != nil {
		return block.Errorf(block.Denied, "target %q has since been made by command", name)
	}
	targets, said := c.Uses[id]
	switch {
	case len(targets) > 0:
		return block.Errorf(block.Denied,
			"the volume of the automatic target %q is a LUN of %s: initiators must log in there",
			name, strings.Join(targets, ", "))
	case said:
		return errClosed(name)
	case len(c.NBDRules) > 0:
		return errNBDRules(name, c.NBDRules[0])
	}
	return nil
}

func errClosed(target string) error {
	return block.Errorf(block.Denied,
		"the volume of the automatic target %q is closed: it was in a target with access rules, or is a copy of a closed volume. Add it to a target with `firn iscsi lun add`, or open it to everybody with %s",
		target, howToOpen(target))
}

func errNBDRules(target, gateway string) error {
	return block.Errorf(block.Denied,
		"there is no automatic target %q, since --nbd-allow of gateway %s closes all volumes. Add the volume to a target with `firn iscsi lun add`, or open it to everybody with %s",
		target, gateway, howToOpen(target))
}

// offered returns an error if a volume is not available to a new session as the automatic target of that
// name. find returns the records of volumes.
func (v *Server) offered(c *meta.ISCSIConfig, name string, id block.VolumeID,
	find func(block.VolumeID) (meta.Lineage, bool)) error {
	err := automatic(c, name, id)
	switch {
	case err != nil:
		return err
	case v.nbdRules: // a restored etcd may not know of them
		return errNBDRules(name, v.view.self)
	case c.Closed(id, find):
		return errClosed(name)
	}
	return nil
}

// findAutomatic returns the volume of an automatic target.
func (v *Server) findAutomatic(ctx context.Context, c *meta.ISCSIConfig, who access.Caller,
	target string) (block.VolumeID, error) {
	name, ok := strings.CutPrefix(target, iscsi.NamePrefix)
	if !ok || !v.auto {
		return block.VolumeID{}, block.Errorf(block.NotFound,
			"there is no target %.223q; `firn iscsi target ls` lists them", target)
	}
	g, _, err := v.gate.Find(ctx, who, authz.Read, name)
	if errors.Is(err, block.Denied) {
		err = loggedError{err}
	}
	if err != nil {
		return block.VolumeID{}, err
	}
	if isSnapshot(g) { // an automatic target would bypass the rules of the targets of the snapshot's volume
		return block.VolumeID{}, block.Errorf(block.NotFound,
			"snapshot %s has no automatic target: add it to a target with `firn iscsi lun add`", g.Name)
	}
	ctx, cancel := context.WithTimeout(ctx, configTime)
	defer cancel()
	return g.ID, v.offered(c, target, g.ID, func(id block.VolumeID) (meta.Lineage, bool) { return v.lineage(ctx, id) })
}

// lineage reads a volume's record. While etcd does not answer, the last known one applies.
func (v *Server) lineage(ctx context.Context, id block.VolumeID) (meta.Lineage, bool) {
	if !v.config.away.Load() {
		m, err := meta.GetVolume(ctx, v.store, id)
		if err == nil || errors.Is(err, block.NotFound) {
			return m.Lineage(), err == nil
		}
	}
	return v.view.lineage(id)
}

// automaticNames returns the names of all automatic targets. It goes by the records as last seen, so that a
// discovery costs no read for each volume: a login checks again.
func (v *Server) automaticNames(ctx context.Context, c *meta.ISCSIConfig, who access.Caller) (names []string,
	err error) {
	all, err := v.gateway.List(ctx)
	if err != nil {
		return nil, err
	}
	find := func(id block.VolumeID) (meta.Lineage, bool) {
		if l, known := v.view.lineage(id); known {
			return l, true
		}
		return v.lineage(ctx, id)
	}
	for _, g := range all {
		if name := AutomaticName(g.Name); v.offered(c, name, g.ID, find) == nil &&
			v.gate.Allows(ctx, who, authz.See, g) {
			names = append(names, name)
		}
	}
	return names, nil
}

// lineage returns a volume's record as last seen.
func (w *iscsiView) lineage(id block.VolumeID) (meta.Lineage, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	l, known := w.lineages[id]
	return l, known
}

// noteLineage records a volume's record, or forgets it if v is nil.
func (w *iscsiView) noteLineage(key string, v *meta.VolumeMeta) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if v != nil {
		w.lineages[v.ID] = v.Lineage()
	} else if id, err := block.ParseUUID(strings.TrimPrefix(key, meta.VolumesPrefix)); err == nil {
		delete(w.lineages, id)
	}
}
