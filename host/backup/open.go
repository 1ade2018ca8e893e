package backup

import (
	"context"
	"fmt"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/textfmt"
	store "firn.io/firn/tier/backup"
)

// retryNoticeEvery limits how often a command says that it retries.
const retryNoticeEvery = 30 * time.Second

// openStore returns the store at a URL. Its retries are told on standard error.
func openStore(r *console.Remote, address string) (*store.Store, error) {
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
			r.Progress("")
			fmt.Fprintf(r.Err, "firn: trying again: %s\n", textfmt.Printable(why.Error()))
		}
	}
	return s, nil
}

// withClient calls fn with a client of the cluster.
func withClient(r *console.Remote, fn func(image.Remote) error) error {
	c, err := r.Client()
	if err != nil {
		return err
	}
	defer c.Close()
	return fn(image.Remote{Client: c, Reporter: r})
}

func byID(ctx context.Context, r *console.Remote, v *api.Volume, do func(volume string) error) error {
	return withClient(r, func(r image.Remote) error { return image.ByID(ctx, r, v, do) })
}
