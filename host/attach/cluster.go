package attach

import (
	"context"
	"slices"

	"firn.io/firn/host/locate"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/progress"
	"firn.io/firn/nbd/attach"
	"firn.io/firn/nbd/client"
)

// findCluster finds the device's cluster, unless the flags say all, and follows its gateways until stop is called.
// A device that is taken over stays with its cluster, or with the gateways that were chosen for it.
func (a *deviceAttachment) findCluster(ctx context.Context) (stop func(), _ error) {
	search := a.options.Search
	if a.options.TLS != (certs.Files{}) {
		search = locate.Search{}
	}
	if last, err := a.files.connected(); err == nil && !search.Off() && search.Profile == "" &&
		len(search.Gateways) == 0 {
		switch {
		case last.Profile != "":
			if search = search.Again(last.Profile); last.Chosen {
				search.Gateways = last.Gateways
			}
		case slices.Equal(last.Gateways, []string{search.LocalNBD}) && !last.TLS:
			search.Clients = nil
		default:
			search.Gateways = last.Gateways
		}
	}
	use := func(c locate.Cluster) {
		a.cfg.Directory, a.cfg.Credentials = c, c.Path()
		a.state.Profile, a.state.Chosen = c.Path(), len(search.Gateways) > 0
	}
	if cluster, stop := a.clusters.use(search, nil); cluster != nil {
		use(cluster)
		return stop, nil
	}
	cluster, err := search.Find(ctx, daemon.StartTime, progress.Discard) // Follow logs what lasts
	if err != nil && search.Profile != a.options.Search.Profile {        // the old profile is gone
		search = a.options.Search
		cluster, err = search.Find(ctx, daemon.StartTime, progress.Discard)
	}
	if err != nil || cluster == nil {
		return func() {}, err
	}
	if cluster, stop := a.clusters.use(search, cluster); cluster != nil {
		use(cluster)
		return stop, nil
	}
	use(cluster)
	return locate.Follow(ctx, cluster, a.options.RunDir, a.log, func() {
		if v := a.view(); v.Device != "" && v.Profile != cluster.Path() {
			a.record(func(v *View) { v.Profile = cluster.Path() })
		}
	}), nil
}

// Unenroll deletes the client's profile that s finds, unless a device in runDir needs it. It returns the profile's
// folder, or "" if there was none.
func Unenroll(ctx context.Context, s locate.Search, runDir string, confirm func(dir string) error) (string, error) {
	dir := s.Enrolment()
	if dir == "" || len(s.APIs) > 0 { // --api names a server that is to leave
		return "", nil
	}
	if p, err := enroll.LoadProfile(dir); isKind(err, block.NotFound) || p.Self != "" { // a damaged one is deleted
		return "", nil
	}
	views, err := List(runDir)
	if err != nil {
		return "", err
	}
	for _, v := range views {
		if v.Profile == dir {
			return "", block.Errorf(block.Busy, "volume %s is attached here: run `firn detach %[1]s` first", v.Export)
		}
	}
	if err := confirm(dir); err != nil {
		return "", err
	}
	if was, err := enroll.Leave(ctx, dir); !was || err != nil {
		return "", err
	}
	return dir, nil
}

// Exports lists what can be attached at any gateway of a cluster, or at gateway if cluster is nil.
func Exports(ctx context.Context, gateway string, cluster locate.Cluster) (all []client.Export, err error) {
	cfg := attach.Config{Gateways: []string{gateway}, Directory: cluster}
	for _, addr := range cfg.Servers() {
		if all, err = client.ListAt(ctx, addr, cfg.TLSOf(addr)); err == nil {
			break
		}
	}
	return all, err
}
