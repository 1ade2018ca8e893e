//go:build e2e || system || long

package life

import (
	"testing"

	"firn.io/firn/api"
)

func TestModelWaitsForTheGroupsAfterARestore(t *testing.T) {
	list := func(v *api.Volume, trashed bool) listed {
		v.Id, v.SizeBytes = "1", sector
		return listed{volumes: []*listedVolume{{Volume: v, trashed: trashed}}}
	}
	for name, c := range map[string]struct{ copied, last listed }{
		"trash restore": {list(&api.Volume{Epoch: 1}, true), list(&api.Volume{Epoch: 2}, false)},
		"read-only=on":  {list(&api.Volume{}, false), list(&api.Volume{ReadOnly: true}, false)},
	} {
		w := &world{site: &site{model: newModel(), saved: newModel(), seen: c.copied}}
		w.model.volumes = []*volume{{id: "1", data: content{make(image, 1)}}}
		if _, lacks := w.recovered(c.last); lacks == "" {
			t.Errorf("%s: the model takes over what the groups are about to correct", name)
		}
		w.seen = c.last
		if _, lacks := w.recovered(c.last); lacks != "" {
			t.Errorf("%s: %s", name, lacks)
		}
	}
}
