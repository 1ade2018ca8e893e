package audit

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"firn.io/firn/cluster/meta"
)

// In etcd, each kind has a ring of full pages, and a head that all servers append to. No clock decides what is
// overwritten, and nothing needs cleaning up.
const (
	pagesPrefix = meta.Root + "audit/log/"
	pageEntries = 16
	// keptChanges and keptOthers are the sizes of the rings, in entries.
	keptChanges, keptOthers = 2048, 512
)

type page struct {
	V int `json:"v"`
	// Number counts the pages of the kind. Batch is that of the last write.
	Number  uint64        `json:"number"`
	Batch   uint64        `json:"batch"`
	Entries []storedEntry `json:"entries"`
}

type storedEntry struct {
	Entry
	// Batch counts the writes of the whole cluster. It tells which entries are the latest, whatever the clocks say.
	Batch uint64 `json:"batch"`
}

func headKey(kind Kind) string { return pagesPrefix + string(kind) + "/head" }

func pageKey(kind Kind, number uint64) string {
	kept := uint64(keptOthers)
	if kind == Change {
		kept = keptChanges
	}
	return fmt.Sprintf("%s%s/%d", pagesPrefix, kind, number%(kept/pageEntries))
}

// decodePage takes a missing or damaged page for an empty one, so that the log goes on.
func decodePage(value []byte) (p page) {
	if json.Unmarshal(value, &p) != nil {
		p = page{}
	}
	p.V = meta.Format
	return p
}

// appendEntries stores at most maxBatch entries in one transaction. Repeating it does no harm, since Latest drops
// duplicates.
func appendEntries(ctx context.Context, store meta.Store, batch []Entry) error {
	if len(batch) == 0 {
		return nil
	}
	var reads []meta.Op
	for _, kind := range Kinds {
		reads = append(reads, meta.Read(headKey(kind)))
	}
	r, err := store.Txn(ctx, meta.Txn{Then: reads})
	for err == nil {
		t := appending(r.Read, batch)
		t.Else = reads
		if r, err = store.Txn(ctx, t); err == nil && r.Succeeded {
			return nil
		}
		err = cmp.Or(err, ctx.Err())
	}
	return err
}

// appending returns the transaction that adds entries, given the heads of all Kinds.
func appending(heads []meta.KV, batch []Entry) (t meta.Txn) {
	var pages []page
	var number uint64
	for i, kv := range heads {
		pages = append(pages, decodePage(kv.Value))
		number = max(number, pages[i].Batch+1)
	}
	for i, kind := range Kinds {
		head := pages[i]
		for _, e := range batch {
			if e.Kind != kind {
				continue
			}
			head.Batch, head.Entries = number, append(head.Entries, storedEntry{e, number})
			if len(head.Entries) >= pageEntries {
				t.Then = append(t.Then, meta.Put(pageKey(kind, head.Number), encode(head), 0))
				head.Number, head.Entries = head.Number+1, nil
			}
		}
		if head.Batch == number {
			t.If = append(t.If, meta.Unchanged(heads[i]))
			t.Then = append(t.Then, meta.Put(headKey(kind), encode(head), 0))
		}
	}
	return t
}

// Latest returns the last entries in etcd that match, the oldest first. A limit of 0 means all.
func Latest(ctx context.Context, store meta.Store, matches func(Entry) bool, limit int) ([]Entry, error) {
	kvs, _, err := store.List(ctx, pagesPrefix)
	if err != nil {
		return nil, err
	}
	var found []storedEntry
	seen := map[string]bool{}
	for _, kv := range kvs {
		for _, e := range decodePage(kv.Value).Entries {
			if !seen[e.ID] && matches(e.Entry) {
				seen[e.ID], found = true, append(found, e)
			}
		}
	}
	slices.SortFunc(found, func(a, b storedEntry) int {
		return cmp.Or(cmp.Compare(a.Batch, b.Batch), byTime(a.Entry, b.Entry),
			cmp.Compare(len(a.ID), len(b.ID)), cmp.Compare(a.ID, b.ID))
	})
	if limit > 0 {
		found = found[max(0, len(found)-limit):]
	}
	out := make([]Entry, len(found))
	for i, e := range found {
		out[i] = e.Entry
	}
	slices.SortStableFunc(out, byTime)
	return out, nil
}
