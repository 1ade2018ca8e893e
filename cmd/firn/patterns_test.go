package main

import (
	"encoding/json"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
)

// TestSeveralVolumes checks that patterns change exactly the volumes that they list (O2).
func TestSeveralVolumes(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	d.volume("db")
	d.volume("test-a", "s")
	b := d.volume("Test-b")
	names := func(want string) {
		t.Helper()
		var all []struct{ Name string }
		if err := json.Unmarshal([]byte(d.script("volume set * quota=1G --dry-run --json")), &all); err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, v := range all {
			got = append(got, v.Name)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("the volumes are %v, want %s", got, want)
		}
	}
	d.expect(3, "volume set db none-* quota=1G", "", nil, `no volume fits "none-*"`)
	d.expect(2, "volume set [ quota=1G", "", nil, "is not a pattern")
	if out := d.script("volume set test-* test-a quota=2G", "test-a: quota=2G", "Test-b: quota=2G"); strings.Count(out, "\n") != 2 {
		t.Errorf("two volumes were named:\n%s", out)
	}
	d.script("volume rm test-* --dry-run", "would remove test-a", "would remove Test-b")
	d.expect(3, "volume rm test-* gone", "", nil, "gone")
	d.expect(declined, "volume rm test-* --now", "y", nil, "  test-a (", "  Test-b (", "  test-a@s")
	d.expect(5, "volume rm test-* --now", "2 volumes", func() { d.snapshot(b, "late") }, "late would be lost too")
	names("Test-b db test-a")
	d.expect(0, "volume rm test-*", "2 volumes", func() { d.volume("test-late") }, "test-a is in the trash")
	names("db test-late")
}

// Volumes that share groups keep replicas for each other, so no single plan shows that they go (O2).
func TestFewerReplicasOfSeveralVolumesNeedConsent(t *testing.T) {
	t.Parallel()
	d := newDesk(t)
	for _, name := range []string{"a", "b"} {
		v, err := meta.GetVolume(t.Context(), d.store, d.volume(name))
		if err != nil {
			t.Fatal(err)
		}
		v.Replicas = 3
		d.put(meta.VolumeKey(v.ID), meta.EncodeVolume(v))
	}
	d.expect(declined, "volume set a b replicas=1", "n", nil, "replicas of 2 volumes", "\n  a\n  b\n")
	d.script("volume show a --json", `"replicas": 3`)
}
