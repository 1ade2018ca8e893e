package backup

import (
	"sync"
	"time"

	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
	store "firn.io/firn/tier/backup"
)

// retryNoticeEvery limits how often a command says that it retries.
const retryNoticeEvery = 30 * time.Second

// openStore returns the store at a URL. It warns of its retries.
func openStore(r progress.Reporter, address string) (*store.Store, error) {
	s, err := store.Open(address, time.Now)
	if err != nil {
		return nil, err
	}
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
