package targets

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestNBDRulesCloseAutomaticTargets checks the rules of this gateway, and those of another one.
func TestNBDRulesCloseAutomaticTargets(t *testing.T) {
	t.Parallel()
	open := func(block.VolumeID) (meta.Lineage, bool) { return meta.Lineage{}, true }
	for _, c := range []struct {
		own    bool
		others []string
		names  string
	}{{false, nil, ""}, {true, nil, "gateway here"}, {false, []string{"there"}, "gateway there"}} {
		v := &Server{auto: true, nbdRules: c.own, view: &iscsiView{self: "here"}}
		err := v.offered(&meta.ISCSIConfig{NBDRules: c.others}, AutomaticName("db"), block.VolumeID{1}, open)
		if c.names == "" && err != nil || c.names != "" && (!errors.Is(err, block.Denied) ||
			!strings.Contains(err.Error(), c.names) || !strings.Contains(err.Error(), "firn iscsi lun add db db")) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

// TestLineageWhileStoreIsAway checks that the records as last seen decide, and that an unknown volume is closed.
func TestLineageWhileStoreIsAway(t *testing.T) {
	t.Parallel()
	v := &Server{config: newTargetConfig(awayStore{}), view: &iscsiView{lineages: map[block.VolumeID]meta.Lineage{}}}
	v.config.known = &meta.ISCSIConfig{}
	c, err := v.config.now(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	v.view.noteLineage("", &meta.VolumeMeta{ID: block.VolumeID{1}})
	v.view.noteLineage("", &meta.VolumeMeta{ID: block.VolumeID{2}, Closed: true})
	v.view.noteLineage("", &meta.VolumeMeta{ID: block.VolumeID{3}, Parent: &meta.ParentMeta{Volume: block.VolumeID{2}}})
	v.view.noteLineage("", &meta.VolumeMeta{ID: block.VolumeID{4}})
	v.view.noteLineage(meta.VolumeKey(block.VolumeID{4}), nil)
	for n, open := range map[byte]bool{1: true, 2: false, 3: false, 4: false} {
		if err := v.offered(c, AutomaticName("v"), block.VolumeID{n},
			func(id block.VolumeID) (meta.Lineage, bool) { return v.lineage(t.Context(), id) }); (err == nil) != open {
			t.Errorf("volume %d: %v", n, err)
		}
	}
}
