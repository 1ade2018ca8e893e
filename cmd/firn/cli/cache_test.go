package cli

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
)

func TestCacheViews(t *testing.T) {
	stats := &api.CacheStats{MemoryBytes: 256 << 20, RoomBytes: 250 << 20, HeldBytes: 125 << 20, MemoryReads: 60,
		ReadaheadReads: 30, ClusterReads: 10,
		EvictedBlocks: 256, ReadaheadFetchedBytes: 8 << 20, ReadaheadUsedBytes: 6 << 20}
	var text strings.Builder
	writeCache(&text, &api.CacheResponse{Gateway: "gw", Stats: stats,
		Volumes: []*api.CacheVolume{{Name: "db", Reads: 10, MemoryReads: 9}}})
	for _, want := range []string{"memory\t60\t60%\t125M\t250M", "SSD\t0\t0%\t-\t-", "readahead\t30\t30%",
		"cluster\t10\t10%", "evicted from memory: 1M", "clients read 6M (75%)", "db\t10\t90%"} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("no %q in\n%s", want, text.String())
		}
	}
	if line := cacheLine(stats); !strings.Contains(line, "125M held of 250M, 60% of reads") {
		t.Error(line)
	}
	for _, s := range []*api.CacheStats{{}, nil} {
		data, err := json.Marshal(JSON(&api.StatusResponse{Cache: s}))
		if has := strings.Contains(string(data), `"cache"`); err != nil || has != (s != nil) {
			t.Errorf("status of a gateway with cache %v: %s, %v", s, data, err)
		}
	}
}

// TestWarming checks that warming ends at the end of the volume or when the cache is full, and that
// it shows the remaining time if the amount of data is known.
func TestWarming(t *testing.T) {
	begun := time.Unix(0, 0)
	w := warming{name: "db", begun: begun}
	w.measure(nil, errors.New("etcd is away"))
	w.take(&api.WarmCacheResponse{WarmedBytes: 10 << 20, Next: 30 << 20, SizeBytes: 1 << 30, RoomBytes: 40 << 20})
	if text := w.progress(begun.Add(time.Second)); w.done() || text != "db: 10M read" {
		t.Errorf("%q, done: %v", text, w.done())
	}
	used, cold := int64(1<<20), int64(100<<20)
	w.measure(&api.Volume{UsedBytes: &used, ColdBytes: &cold}, nil)
	if text := w.progress(begun.Add(time.Second)); text != "db: 10M read of 40M, about 3s left" {
		t.Error(text)
	}
	full, end := w, w
	full.take(&api.WarmCacheResponse{WarmedBytes: 30 << 20, Next: 60 << 20, SizeBytes: 1 << 30,
		RoomBytes: 40 << 20})
	end.take(&api.WarmCacheResponse{Next: 1 << 30, SizeBytes: 1 << 30, RoomBytes: 40 << 20})
	if !full.done() || !end.done() {
		t.Errorf("%+v and %+v are not done", full, end)
	}
}
