package cli

import (
	"encoding/json"
	"strings"
	"testing"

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
