package cluster

import (
	"slices"
	"sync"
	"sync/atomic"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Spread spreads a gateway's volumes over several clients, so that busy volumes use several cores.
// Each client has its own loop and connections. All of them attach volumes under the lease and the
// identity of the first one, and share its mirror of the catalog.
//
// A volume belongs to one client for as long as the process runs. Only that client attaches the
// volume, and only that client releases it if the metadata store still lists this gateway as its
// owner. Volumes that were never used here belong to the first client.
//
// Any goroutine may call the methods of a Spread. The zero value is ready for use.
type Spread struct {
	lease atomic.Int64 // see registered

	mu      sync.Mutex
	clients []*Client
	of      map[block.VolumeID]*Client
	owners  func(block.VolumeID)  // see FollowOwners
	away    map[block.NodeID]bool // nodes that a client has lost contact with, until any client hears from them
	cutOff  []*Client             // see setCutOff
	reached []block.NodeID
}

// join adds a client and returns the first one.
func (s *Spread) join(c *Client) (first *Client) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.clients = append(s.clients, c)
	return s.clients[0]
}

// registered returns the lease that the gateway is registered under, or 0 before the first
// registration. The lease may have ended since.
func (s *Spread) registered() meta.LeaseID { return meta.LeaseID(s.lease.Load()) }

// register records the gateway's new lease. The caller must notify the returned clients.
func (s *Spread) register(id meta.LeaseID) []*Client {
	s.lease.Store(int64(id))
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.clients)
}

// client returns the client of a volume. It chooses one when the volume is first used.
func (s *Spread) client(id block.VolumeID) *Client {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.of[id]
	if c == nil {
		if s.of == nil {
			s.of = map[block.VolumeID]*Client{}
		}
		c = s.clients[len(s.of)%len(s.clients)]
		s.of[id] = c
	}
	return c
}

// has reports whether a volume belongs to c.
func (s *Spread) has(c *Client, id block.VolumeID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if owner := s.of[id]; owner != nil {
		return owner == c
	}
	return c == s.clients[0]
}

// lost notes that a client has lost contact with a node. It returns false if that was known already.
func (s *Spread) lost(node block.NodeID) (news bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.away == nil {
		s.away = map[block.NodeID]bool{}
	}
	news = !s.away[node]
	s.away[node] = true
	return news
}

// back records that a client has heard from a node. It reports whether the node was marked as unreachable until now.
func (s *Spread) back(node block.NodeID) (news bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	news = s.away[node]
	delete(s.away, node)
	return news
}

// FollowOwners registers changed, which is called whenever OtherOwner may have changed for a volume.
// changed runs on the loop of the client that the volume belongs to. Any goroutine may call FollowOwners.
func (c *Client) FollowOwners(changed func(block.VolumeID)) {
	c.spread.mu.Lock()
	defer c.spread.mu.Unlock()
	c.spread.owners = changed
}

func (s *Spread) follower() func(block.VolumeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.owners
}

// For returns the client that is responsible for attaching a volume. That is always c, unless Config.Spread
// links c to other clients.
func (c *Client) For(id block.VolumeID) *Client { return c.spread.client(id) }

// Loop returns the client's loop.
func (c *Client) Loop() loop.Loop { return c.loop }

// Loop returns the loop that the attachment is used on.
func (a *Attachment) Loop() loop.Loop { return a.client.loop }

// registered is called when the gateway is registered under a new lease. Owner keys that depended
// on the old one must be written again.
func (c *Client) registered() {
	for _, a := range slices.Clone(c.attached) {
		a.checkOwner()
	}
	c.releaseStale()
}
