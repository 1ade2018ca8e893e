package server

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/seal"
	"firn.io/firn/internal/units"
	"firn.io/firn/tier"
)

// TierConfig says where cold data is stored, and how old data must be to become cold.
type TierConfig struct {
	URL string // empty: no data become cold
	// From is the URL of an older object store, whose cold data are copied to URL.
	From string
	// KeyFile has the keys of both stores. If it is empty, cold data are not encrypted.
	KeyFile string
	// After is how long data must go unwritten to become cold.
	After units.Age
	// Keep is how long objects stay after they are no longer needed.
	Keep units.Age

	keys []seal.Key // see readKeys
}

func defaultTier() TierConfig {
	return TierConfig{After: units.Week, Keep: units.Age(node.DefaultPace.ColdGrace)}
}

// check refuses a malformed URL before anything is started.
func (f *TierConfig) check() error {
	if f.Keep == units.Never {
		return block.Errorf(block.Invalid, "--tier-keep needs a time, such as 7d")
	}
	if err := f.readKeys(); err != nil {
		return err
	}
	if f.URL == "" && f.From != "" {
		return block.Errorf(block.Invalid, "--tier-from needs a --tier to copy to")
	}
	if f.URL == "" {
		return nil
	}
	to, err := tier.OpenBucket(f.URL)
	if err != nil {
		return block.Wrap(block.Invalid, err, "--tier")
	}
	if f.From == "" {
		return nil
	}
	from, err := tier.OpenBucket(f.From)
	if err != nil {
		return block.Wrap(block.Invalid, err, "--tier-from")
	}
	if from.String() == to.String() {
		return block.Errorf(block.Invalid, "--tier and --tier-from are the same object store, %s", to)
	}
	return nil
}

// readKeys reads the key file, but only once, since it may be a pipe.
func (f *TierConfig) readKeys() (err error) {
	if f.keys == nil {
		f.keys, err = seal.ReadFile(f.KeyFile)
	}
	return err
}

// useKeys gives a store the keys.
func (f *TierConfig) useKeys(store *tier.Store, log *slog.Logger) error {
	if err := f.readKeys(); err != nil {
		return err
	}
	store.UseKeys(tier.Encryption{Keys: f.keys, Founded: func(id seal.ID) {
		log.Warn("the object store is now encrypted", "store", store,
			"remedy", seal.KeepElsewhere+"; its fingerprint is "+string(id))
	}})
	return nil
}

// makeDir creates the folder of the object store if it is missing, unless a node of the cluster has used the
// object store before. In that case the folder exists somewhere, and is probably just not mounted.
func (f *TierConfig) makeDir(ctx context.Context, log *slog.Logger, nodes meta.Store) error {
	known, err := meta.ListNodes(ctx, nodes)
	if err != nil || f.From == "" && slices.ContainsFunc(known,
		func(n meta.NodeMeta) bool { return n.Store != (block.StoreID{}) }) {
		return nil // if the nodes cannot be listed, assume that there may be cold data
	}
	bucket, err := tier.OpenBucket(f.URL)
	made := false
	if err == nil {
		made, err = tier.MakeDir(ctx, bucket)
	}
	if err != nil {
		return block.Wrap(block.Invalid, err, "--tier")
	}
	if made {
		log.Warn("created the folder for cold data, which was missing: if a disk belongs there, stop this process and mount it",
			"store", bucket)
	}
	return nil
}

// open returns the cluster's part of the object store, or nil if no store is configured. It checks the store in the
// background and only logs the result, since hot data can be served without the store.
func (f *TierConfig) open(ctx context.Context, cluster block.ClusterID, nodes meta.Store,
	parts *daemon.Stack) (*tier.Store, error) {
	if f.URL == "" {
		return nil, nil
	}
	if err := f.makeDir(ctx, parts.Log, nodes); err != nil {
		return nil, err
	}
	store, err := tier.Open(f.URL, cluster)
	if err == nil && f.From != "" {
		store, err = tier.OpenMigrating(f.URL, f.From, cluster)
	}
	if err == nil {
		err = f.useKeys(store, parts.Log)
	}
	if err != nil {
		return nil, err
	}
	checking, cancel := context.WithCancel(ctx)
	checked := make(chan struct{})
	go func() {
		defer close(checked)
		switch err := store.Check(checking); {
		case err == nil:
			parts.Log.Info("the object store can be used", "store", store)
		case checking.Err() == nil || !errors.Is(err, context.Canceled):
			parts.Log.Error("the object store cannot be used: cold data cannot be read, and nothing becomes cold; `firn health` shows when it works again",
				"store", store, "err", err)
		}
	}()
	parts.Push("object store", func(context.Context) error {
		cancel()
		<-checked
		return nil
	})
	return store, nil
}

var (
	tierObjects = daemon.Describe("tier_objects_total",
		"Objects of cold data that the node uploaded (one per chunk), read (whole or in part) and deleted, those that nobody needed and were deleted as orphaned, and calls of the object store that failed.",
		"node", "what")
	tierBytes = daemon.Describe("tier_bytes_total",
		"Bytes of objects that the node uploaded, and of blocks that it read from the object store, or brought back to the disks (recalled).",
		"node", "what")
	tierLost = daemon.Describe("tier_lost_ranges",
		"Ranges of volumes that cannot be read because the object store has lost them, as leaders of their groups know.",
		"node")
	tierWaiting = daemon.Describe("tier_waiting_reads", "Reads of clients that wait for the object store.", "node")
	tierProblem = daemon.Describe("tier_problem",
		"1: the object store is in trouble, or nodes do not agree on it: `firn health` says why.", "node")
)

func emitTier(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string), id string, s *node.Status) {
	c := &s.Counters
	emit(tierObjects, prometheus.CounterValue, float64(c.Uploaded), id, "uploaded")
	emit(tierObjects, prometheus.CounterValue, float64(c.Fetched), id, "read")
	emit(tierObjects, prometheus.CounterValue, float64(c.Deleted), id, "deleted")
	emit(tierObjects, prometheus.CounterValue, float64(c.ColdErrors), id, "failed")
	emit(tierBytes, prometheus.CounterValue, float64(c.UploadedBytes), id, "uploaded")
	emit(tierBytes, prometheus.CounterValue, float64(c.FetchedBytes), id, "read")
	emit(tierBytes, prometheus.CounterValue, float64(c.Recalled), id, "recalled")
	emit(tierObjects, prometheus.CounterValue, float64(c.Orphans), id, "orphaned")
	emit(tierLost, prometheus.GaugeValue, float64(s.ColdLost), id)
	emit(tierWaiting, prometheus.GaugeValue, float64(s.ColdReads), id)
	problem := 0.0
	if s.ColdProblem != "" {
		problem = 1
	}
	emit(tierProblem, prometheus.GaugeValue, problem, id)
}
