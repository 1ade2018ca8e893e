package meta

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// MemberState says whether a member of etcd answers. The values appear in the API.
type MemberState string

const (
	// MemberUp answers, and knows a leader.
	MemberUp MemberState = "up"
	// MemberCutOff answers, but knows no leader.
	MemberCutOff MemberState = "no leader"
	// MemberDown does not answer this process, or has never started.
	MemberDown MemberState = "down"
	// MemberUnknown was not asked, since it is not among the endpoints of this process.
	MemberUnknown MemberState = "unknown"
)

// EtcdMember is a member of the etcd cluster, as this process sees it.
type EtcdMember struct {
	ID uint64
	// Name and Addr are the member's id in hex and its address for peers, until it has started once.
	Name, Addr      string
	Learner, Leader bool
	State           MemberState
}

// endpointStatus is what one endpoint says about itself and the cluster.
type endpointStatus struct {
	endpoint string
	*clientv3.StatusResponse
	err     error
	members []*pb.Member // nil if it did not list them
}

// askEndpoints asks all endpoints at once. Each is asked for the members too, since a silent one uses up the time.
func (e *Etcd) askEndpoints(ctx context.Context) []endpointStatus {
	ctx, cancel := context.WithTimeout(ctx, etcdCallTime)
	defer cancel()
	clients := e.clients()
	all := make([]endpointStatus, len(clients))
	var asked sync.WaitGroup
	for i, c := range clients {
		asked.Go(func() {
			a := &all[i]
			a.endpoint = strings.Join(c.Endpoints(), "")
			// An etcd without an address has no other members, and learners refuse to list them.
			if a.StatusResponse, a.err = c.Status(ctx, a.endpoint); a.err != nil || a.endpoint == "" || a.IsLearner {
				return
			}
			if list, err := c.MemberList(ctx, clientv3.WithSerializable()); err == nil { // also without a majority
				a.members = list.Members
			}
		})
	}
	asked.Wait()
	return all
}

// advertises reports whether an endpoint is one of the member's own addresses.
func advertises(m *pb.Member, endpoint string) bool {
	host := func(url string) string {
		_, after, found := strings.Cut(url, "://")
		if !found {
			after = url
		}
		return strings.TrimRight(after, "/")
	}
	return slices.ContainsFunc(m.ClientURLs, func(url string) bool { return host(url) == host(endpoint) })
}

// membersOf combines the answers of all endpoints. The result is sorted by name.
func membersOf(all []endpointStatus) (out []EtcdMember) {
	var newest *endpointStatus
	var silent []string
	heard := map[uint64]*endpointStatus{}
	for i := range all {
		a := &all[i]
		if a.err != nil {
			silent = append(silent, a.endpoint)
			continue
		}
		heard[a.Header.MemberId] = a
		if a.members != nil && (newest == nil || a.RaftIndex > newest.RaftIndex) {
			newest = a
		}
	}
	if newest == nil {
		return nil
	}
	// Endpoints may name members otherwise than these name themselves, so their number counts too.
	allNamed := len(heard)+len(silent) >= len(newest.members)
	for _, m := range newest.members {
		one := EtcdMember{ID: m.ID, Name: cmp.Or(m.Name, strconv.FormatUint(m.ID, 16)), Learner: m.IsLearner,
			Addr: cmp.Or(slices.Concat(m.ClientURLs, m.PeerURLs)...), Leader: m.ID == newest.Leader}
		switch a := heard[m.ID]; {
		case a != nil && a.Leader == 0:
			one.State = MemberCutOff
		case a != nil:
			one.State = MemberUp
		case allNamed || m.Name == "" || slices.ContainsFunc(silent, func(at string) bool { return advertises(m, at) }):
			one.State = MemberDown
		default:
			one.State = MemberUnknown
		}
		out = append(out, one)
	}
	slices.SortFunc(out, func(a, b EtcdMember) int { return cmp.Compare(a.Name, b.Name) })
	return out
}

// unnamed returns the addresses of the other etcd members if this process was configured with only one. It returns
// nil if no member advertises the configured address, which may then be a load balancer for all of them.
func unnamed(all []endpointStatus) (others []string) {
	named := func(m *pb.Member) bool { return advertises(m, all[0].endpoint) }
	if len(all) != 1 || !slices.ContainsFunc(all[0].members, named) {
		return nil
	}
	for _, m := range all[0].members {
		if !named(m) && len(m.ClientURLs) > 0 { // an etcd member that has not started yet has no URLs
			others = append(others, m.ClientURLs[0])
		}
	}
	return others
}
