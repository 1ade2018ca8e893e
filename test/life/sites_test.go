//go:build e2e || system || long

package life

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/test/process"
)

// site is one cluster, and what it should hold.
type site struct {
	home   string // has its data
	server *process.Role
	conn   atomic.Pointer[grpc.ClientConn] // gates use it, too

	model   *model
	seen    listed   // by the last look at the cluster
	during  []*model // those that may have held in the last step
	clients []*nbdClient
	focus   string // the subject of the last step that had one
	saved   *model // as the copy of etcd has it
	savedAt int    // the step that made the copy
	// ghosts are the hidden snapshots that a restored etcd has brought back. A promotion shows them.
	ghosts []string
}

// offsite is the name by which the gateways of all sites know the store of the backups.
const offsite = "offsite"

func (w *world) newSite() *site {
	s := &site{home: w.dir, model: newModel()}
	if len(w.sites) > 0 {
		s.home = filepath.Join(w.dir, fmt.Sprint("site-", w.stamp()))
	}
	return s
}

func (w *world) hasTier() bool { return w.site == w.sites[0] }

func (w *world) otherSite() *site { return find(w.sites, func(s *site) bool { return s != w.site }) }

// goTo makes s the site of the next steps. Its standbys may have changed meanwhile, and nothing else.
func (w *world) goTo(s *site) {
	if s == w.site {
		return
	}
	w.site = s
	w.note("# at site %d", 1+slices.Index(w.sites, s))
	if s.server == nil {
		w.start()
	}
	w.judge(&outcome{step: &step{}})
}

func (w *world) addSecondSite() {
	w.sites = append(w.sites, w.newSite())
	for _, s := range slices.Backward(w.sites) {
		w.goTo(s)
		w.insist("store", "add", offsite, w.store.url(backupPrefix))
	}
}

// removeStore waits until a site without volumes has let go of all backups.
func (w *world) removeStore(name string) {
	if w.climate.themes&sites != 0 {
		w.insist("volume", "default", "backup=none")
		w.insist("store", "rm", name)
		w.judgeSecrecy(w.server.Stderr.String())
	}
}

func (w *world) judgeSecrecy(text string) {
	for _, key := range []string{secretKey, fmt.Sprintf("%x", storeKey(0))} {
		if before, _, shown := strings.Cut(text, key); shown {
			w.fail(keyShown, "after %q", before[max(0, len(before)-200):])
		}
	}
}

// siteCopy is one of two volumes that follow each other.
type siteCopy struct {
	id   string
	site *site
	twin *siteCopy
	// It has had its role since that step, and held data then.
	standby bool
	since   int
	data    content
}

// volume returns nil unless the copy is live.
func (c *siteCopy) volume() *volume {
	return find(c.site.model.live(), func(v *volume) bool { return v.id == c.id })
}

// family returns the backups of both copies.
func (w *world) family(c *siteCopy) []*backup {
	return filter(w.backups, func(b *backup) bool { return b.volume == c.id || b.volume == c.twin.id })
}

func imagesOf(all []*backup) (images []image) {
	for _, b := range all {
		images = append(images, b.data...)
	}
	return images
}

// caughtUp returns what a standby may hold once it has caught up. Unless sure is set, that is any backup, because the
// right one or the other copy is gone.
func (w *world) caughtUp(c *siteCopy) (images []image, sure bool) {
	from, all := c.twin, w.family(c)
	if from.standby && c.since > from.since { // it was demoted itself
		from = c
	}
	images = from.data
	since := filter(all, func(b *backup) bool { return b.volume == from.id && b.step >= from.since })
	if len(since) > 0 && !from.standby {
		images = imagesOf(filter(since, func(b *backup) bool { return b.step == since[len(since)-1].step }))
	}
	if c.twin.volume() == nil || slices.ContainsFunc(all, func(b *backup) bool {
		return !b.listed && holdsOneOf(b.data[0], images)
	}) {
		return imagesOf(all), false
	}
	return images, true
}

// holdsOneOf reports whether got is one of the images. Zeros may follow, since a standby cannot always shrink.
func holdsOneOf(got image, images []image) bool {
	return slices.ContainsFunc(images, func(im image) bool {
		return len(got) >= len(im) && slices.Equal(got, im.resized(got.size()))
	})
}

// judgeStandbys notes changes of roles, and checks that each standby holds exactly the backup that it names.
func (w *world) judgeStandbys() {
	for _, v := range w.model.live() {
		if v.follows != "" && w.copies[v.id] == nil {
			c := &siteCopy{id: v.id, site: w.site, standby: true}
			c.twin = &siteCopy{id: v.follows, site: w.otherSite(), twin: c}
			w.copies[v.id], w.copies[v.follows] = c, c.twin
		}
		if v.standby {
			w.await(unreadable, func() string { return w.readStandby(v) })
		}
		if c := w.copies[v.id]; c != nil && c.standby != v.standby {
			c.standby, c.since, c.data = v.standby, w.number, v.data
		}
	}
}

// readStandby returns why it has to be called again, or "".
func (w *world) readStandby(v *volume) string {
	applied := func() string {
		return find(ask(w, w.admin().ListVolumes).Volumes,
			func(l *api.Volume) bool { return l.Id == v.id }).GetStandby().GetBackup()
	}
	id := applied()
	if id == "" {
		return ""
	}
	got, err := w.read(v.name)
	if err != nil || applied() != id {
		return fmt.Sprintf("standby %s does not stay readable: %v", v.name, err)
	}
	b := find(w.family(w.copies[v.id]), func(b *backup) bool { return b.id == id })
	if b == nil {
		w.fail(tornStandby, "%s names the backup %s, which is of neither site", v.name, id)
	}
	if !holdsOneOf(got, b.data) {
		w.fail(tornStandby, "%s names %v, but %s", v.name, b, b.data.differs(got))
	}
	v.data = content{got}
	return ""
}
