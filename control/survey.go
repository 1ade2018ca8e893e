package control

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// While the catalog does not change, a survey is shared for a time that grows with its cost.
const (
	surveyAge          = 2 * time.Second
	surveyAgePerVolume = 2 * time.Millisecond
	maxSurveyAge       = 15 * time.Second
	// inquiryTime bounds the wait for what nodes or another gateway add to a view.
	inquiryTime = time.Second
)

// clusterSurvey is a status that all callers of the service Views share. Nothing in it may be changed.
type clusterSurvey struct {
	revision meta.Revision // 0 without etcd
	begun    time.Time
	until    time.Time
	status   *api.StatusResponse // without volumes
	volumes  []*api.Volume
	orders   map[string]func() []*api.Volume
	family   families
	latency  map[string]diskTimes
}

// latencyWindow is the least time that the latency of a disk is averaged over.
const latencyWindow = 30 * time.Second

// diskTimes has a disk's totals at three moments.
type diskTimes struct {
	oldest, older, now leaders.DiskReport
	olderAt            time.Time
}

func (t diskTimes) next(now leaders.DiskReport) diskTimes {
	if now.Writes.Sum < t.now.Writes.Sum || now.Reads.Sum < t.now.Reads.Sum ||
		now.Writes.Count < t.now.Writes.Count || now.Reads.Count < t.now.Reads.Count {
		t = diskTimes{} // its node has restarted
	}
	if t.now = now; time.Since(t.olderAt) >= latencyWindow {
		t.oldest, t.older, t.olderAt = t.older, now, time.Now()
	}
	return t
}

func (t diskTimes) means() (write, read int64) {
	return int64(t.now.Writes.Since(t.oldest.Writes).Mean()), int64(t.now.Reads.Since(t.oldest.Reads).Mean())
}

// surveyor makes one survey at a time.
type surveyor struct {
	lists *meta.ListCache
	turn  chan struct{} // full while last is in use
	last  *clusterSurvey
}

// survey returns a status that shows every change of the catalog before the call.
func (s *Server) survey(ctx context.Context) (*clusterSurvey, error) {
	called := time.Now()
	asking, cancel := context.WithTimeout(ctx, s.patience())
	revision, _ := s.surveyor.lists.Revision(asking) // the status says what is wrong with etcd
	cancel()
	select {
	case s.surveyor.turn <- struct{}{}:
		defer func() { <-s.surveyor.turn }()
	case <-ctx.Done():
	}
	if ctx.Err() != nil {
		return nil, block.Wrap(block.Canceled, ctx.Err(), "waiting for the cluster's status")
	}
	if last := s.surveyor.last; last != nil && (last.begun.After(called) && last.revision >= revision ||
		last.revision == revision && called.Before(last.until)) {
		return last, nil
	}
	// Others get the result too, so it depends neither on this caller's rights nor on its patience.
	shared, cancel := context.WithTimeout(context.Background(), 2*volumesTime)
	defer cancel()
	var err error
	s.surveyor.last, err = s.takeSurvey(s.surveyor.lists.At(shared, revision), revision)
	return s.surveyor.last, err
}

func (s *Server) takeSurvey(ctx context.Context, revision meta.Revision) (_ *clusterSurvey, err error) {
	c := &clusterSurvey{begun: time.Now(), latency: map[string]diskTimes{}}
	if c.status, err = s.Status(ctx); err != nil {
		return nil, err
	}
	c.volumes, c.status.Volumes = c.status.Volumes, nil
	c.orders = map[string]func() []*api.Volume{
		"name": func() []*api.Volume { return c.volumes },
		"size": c.largestFirst((*api.Volume).GetSizeBytes),
		"used": c.largestFirst(func(v *api.Volume) int64 { return v.GetUsedBytes() + v.GetColdBytes() }),
	}
	if c.status.Partial {
		slices.SortFunc(c.volumes, func(a, b *api.Volume) int { return cmp.Compare(a.Name, b.Name) })
	} else {
		c.revision = revision
		err = c.addCatalog(ctx, s.store)
	}
	if err != nil {
		return nil, err
	}
	before := cmp.Or(s.surveyor.last, c).latency
	for _, f := range s.inquire(ctx, c.status.Nodes, leaders.Inquiry{}) {
		for _, d := range f.Disks {
			c.latency[d.Disk.String()] = before[d.Disk.String()].next(d)
		}
	}
	c.until = time.Now().Add(min(maxSurveyAge, surveyAge+time.Duration(len(c.volumes))*surveyAgePerVolume))
	return c, nil
}

func (c *clusterSurvey) largestFirst(bytes func(*api.Volume) int64) func() []*api.Volume {
	return sync.OnceValue(func() []*api.Volume {
		return slices.SortedStableFunc(slices.Values(c.volumes),
			func(a, b *api.Volume) int { return cmp.Compare(bytes(b), bytes(a)) })
	})
}

// addCatalog adds what a status leaves out: schedules and families.
func (c *clusterSurvey) addCatalog(ctx context.Context, store meta.Store) error {
	volumes, err := meta.ListVolumes(ctx, store)
	if err != nil {
		return err
	}
	snapshots, err := meta.ListSnapshots(ctx, store)
	schedules := map[string]string{}
	for _, of := range snapshots {
		if len(of.Schedule) > 0 {
			schedules[of.Volume.String()] = of.Schedule.String()
		}
	}
	for _, v := range c.volumes {
		v.Schedule = cmp.Or(schedules[v.Id], noSchedule)
	}
	c.family = familiesOf(volumes, snapshots)
	return err
}

const noSchedule = "none"

// inquire asks the nodes that have answered before. It leaves out those that are silent or have an older build.
func (s *Server) inquire(ctx context.Context, nodes []*api.Node, q leaders.Inquiry) (out []*leaders.Findings) {
	var ids []block.NodeID
	for _, n := range nodes {
		if n.Answered {
			ids = append(ids, block.NodeID(n.Id))
		}
	}
	ctx, cancel := context.WithTimeout(ctx, inquiryTime)
	defer cancel()
	for _, a := range queryAll(ctx, s, ids,
		func(ctx context.Context, id block.NodeID, done func(leaders.Standing, error)) {
			s.catalog.client.Inquire(ctx, id, q, done)
		}) {
		if a.err == nil && a.said.Findings != nil {
			out = append(out, a.said.Findings)
		}
	}
	return out
}

// polled are the other calls that consoles repeat, and that walk all volumes without changing their records.
var polled = []string{
	api.TrashAdmin_List_FullMethodName, api.Quotas_ListQuotas_FullMethodName, api.Stores_ListStores_FullMethodName,
	api.ISCSIAdmin_ListTargets_FullMethodName, api.ISCSIAdmin_ShowTarget_FullMethodName,
	api.Jobs_ListJobs_FullMethodName, api.Access_ListAccess_FullMethodName,
}

// shareLists is an interceptor that gives the polled calls the lists of the surveys.
func (s *Server) shareLists(ctx context.Context, request any, info *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	if slices.Contains(polled, info.FullMethod) {
		revision, err := s.surveyor.lists.Revision(ctx)
		if err != nil {
			return nil, err
		}
		ctx = s.surveyor.lists.At(ctx, revision)
	}
	return handle(ctx, request)
}
