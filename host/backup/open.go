package backup

import (
	"fmt"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/seal"
	"firn.io/firn/internal/textfmt"
	store "firn.io/firn/tier/backup"
)

// retryNoticeEvery limits how often a command says that it retries.
const retryNoticeEvery = 30 * time.Second

// Location names an object store, and the file with its key if it is encrypted.
type Location struct {
	URL, KeyFile string
	// Bandwidth limits the data to and from the store, in bytes a second, unless it is 0.
	Bandwidth int64
	// Store, if set, is used as it is, in place of the rest.
	Store *store.Store
}

// openStore returns a store as it is or, unless asOf is empty, as it was at that date. It warns of its retries.
func openStore(r progress.Reporter, at Location, asOf string) (*store.Store, error) {
	if at.Store != nil {
		return at.Store, nil
	}
	s, err := store.Open(at.URL, time.Now)
	if err != nil {
		return nil, err
	}
	if asOf != "" {
		then, err := until(asOf, time.Local)
		if err == nil {
			err = s.AsOf(then)
		}
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "--as-of")
		}
	}
	keys, err := seal.ReadFile(at.KeyFile)
	if err != nil {
		return nil, err
	}
	s.UseKeys(keys, func(id seal.ID) {
		r.Warn(fmt.Sprintf("%s is now encrypted with the key %s. %s. `firn backup verify URL --store-key COPY` proves that a copy works",
			s, id, seal.KeepElsewhere))
	})
	s.Limit(store.NewBandwidth(at.Bandwidth))
	var mu sync.Mutex
	var told time.Time
	s.Retrying = func(why error) {
		mu.Lock()
		defer mu.Unlock()
		if time.Since(told) >= retryNoticeEvery {
			told = time.Now()
			r.Warn("trying again: " + textfmt.Printable(why.Error()))
		}
	}
	return s, nil
}
