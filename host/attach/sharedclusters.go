package attach

import (
	"context"
	"fmt"
	"log/slog"
	"sync"

	"firn.io/firn/host/locate"
	"firn.io/firn/internal/enroll"
)

// sharedClusters follows each client's profile once for all of the keeper's devices. Following means asking every
// server every few seconds, and renewing the certificate.
type sharedClusters struct {
	log *slog.Logger

	mu  sync.Mutex
	all map[string]*sharedCluster
}

type sharedCluster struct {
	cluster locate.Cluster
	users   int
	stop    func()
}

// use returns the cluster that other devices have found with the same search, or else found, and follows it until
// all have called stop. It returns nil if the search does not lead to a client's profile. s and found may be nil.
func (s *sharedClusters) use(search locate.Search, found locate.Cluster) (_ locate.Cluster, stop func()) {
	if s == nil {
		return nil, nil
	}
	dir := search.Enrolment()
	if dir == "" || found != nil && found.Path() != dir {
		return nil, nil
	}
	p, err := enroll.LoadProfile(dir)
	if err != nil || p.Self != "" {
		return nil, nil
	}
	key := fmt.Sprintf("%v %q %q", p.Cluster, dir, search) // the folder may get the profile of another cluster
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.all[key]
	if c == nil {
		if found == nil {
			return nil, nil
		}
		if s.all == nil {
			s.all = map[string]*sharedCluster{}
		}
		c = &sharedCluster{cluster: found, stop: locate.Follow(context.Background(), found, "", s.log, func() {})}
		s.all[key] = c
	}
	c.users++
	return c.cluster, func() {
		s.mu.Lock()
		c.users--
		last := c.users == 0
		if last {
			delete(s.all, key)
		}
		s.mu.Unlock()
		if last {
			c.stop()
		}
	}
}
