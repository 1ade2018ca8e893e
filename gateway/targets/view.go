package targets

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/scsi"
)

// iscsiView is what this gateway knows of the other gateways that serve iSCSI, and of the volumes' records.
// It follows the metadata store and may lag behind. So a decision may rely on it alone only if that
// decision can be corrected later.
type iscsiView struct {
	self  string
	tag   uint16
	store meta.Store

	mu       sync.Mutex
	gateways map[string]meta.GatewayMeta
	// admissions holds the volumes that are restricted to certain hosts.
	admissions map[block.VolumeID]meta.Admission
	lineages   map[block.VolumeID]meta.Lineage

	// volumeChanged is called on the loop, without mu held.
	volumeChanged func(block.Geometry)
	// admissionChanged is called when the list of a volume's admitted hosts changes.
	admissionChanged func()
}

// start follows the catalog until stop is called. It is called once.
func (w *iscsiView) start(ctx context.Context, l *loop.System) (stop func()) {
	w.gateways = map[string]meta.GatewayMeta{}
	w.admissions = map[block.VolumeID]meta.Admission{}
	w.lineages = map[block.VolumeID]meta.Lineage{}
	mirrors := []*meta.WatchCache{
		meta.NewWatchCache(l, w.store, meta.GatewaysPrefix, w.onGateway, nil),
		meta.NewWatchCache(l, w.store, meta.VolumesPrefix, w.onVolume, nil),
	}
	l.Call(func() {
		for _, m := range mirrors {
			m.Start(ctx)
		}
	})
	return func() {
		l.Call(func() {
			for _, m := range mirrors {
				m.Stop()
			}
		})
	}
}

func (w *iscsiView) onGateway(kv meta.KV) {
	w.mu.Lock()
	defer w.mu.Unlock()
	id := kv.Key[len(meta.GatewaysPrefix):]
	g, err := meta.DecodeGateway(kv)
	if !kv.Exists() || err != nil {
		delete(w.gateways, id)
		return
	}
	w.gateways[id] = g
}

func (w *iscsiView) onVolume(kv meta.KV) {
	v, err := meta.DecodeVolume(kv)
	if !kv.Exists() || err != nil {
		w.noteLineage(kv.Key, nil)
		return
	}
	if w.noteLineage(kv.Key, &v); v.State == meta.Ready {
		if w.admit(v.ID, v.Admission) {
			w.admissionChanged()
		}
		w.volumeChanged(v.Geometry())
	}
}

// owner reads the volume's owner from the catalog. It returns "" if there is none.
func (w *iscsiView) owner(ctx context.Context, id block.VolumeID) (gateway string, err error) {
	kv, err := w.store.Get(ctx, meta.OwnerKey(id))
	if err != nil || !kv.Exists() {
		return "", err
	}
	o, err := meta.DecodeOwner(kv)
	return o.Gateway, err
}

// gateway returns the record of the gateway with that id, and reports whether that gateway is live.
func (w *iscsiView) gateway(id string) (meta.GatewayMeta, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	g, ok := w.gateways[id]
	return g, ok
}

// others returns the other live gateways that serve iSCSI, sorted by tag.
func (w *iscsiView) others() []meta.GatewayMeta {
	w.mu.Lock()
	defer w.mu.Unlock()
	var all []meta.GatewayMeta
	for id, g := range w.gateways {
		if id != w.self && g.Tag != 0 {
			all = append(all, g)
		}
	}
	slices.SortFunc(all, func(a, b meta.GatewayMeta) int { return cmp.Compare(a.Tag, b.Tag) })
	return all
}

// portals returns the portals of the other gateways. It leaves out gateways that listen on every
// address and have no advertised one.
func (w *iscsiView) portals() []iscsi.Portal {
	var all []iscsi.Portal
	for _, g := range w.others() {
		if g.ISCSI != "" {
			all = append(all, iscsi.Portal{Addr: g.ISCSI, Tag: g.Tag})
		}
	}
	return all
}

// groups returns the target port groups of a volume, sorted by tag. mine is the state of this
// gateway's group. active reports whether another gateway serves the volume.
func (w *iscsiView) groups(mine scsi.AccessState, active func(gateway string) bool) []scsi.PortGroup {
	all := []scsi.PortGroup{{Tag: w.tag, State: mine}}
	for _, g := range w.others() {
		state := scsi.AccessStandby
		if active(g.ID) {
			state = scsi.AccessOptimized
		}
		all = append(all, scsi.PortGroup{Tag: g.Tag, State: state})
	}
	slices.SortFunc(all, func(a, b scsi.PortGroup) int { return cmp.Compare(a.Tag, b.Tag) })
	return all
}
