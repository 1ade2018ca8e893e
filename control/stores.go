package control

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/stores"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

const (
	// storeProbeTime limits another gateway's test of a store. It has peerProbeSlack more to answer.
	storeProbeTime = 20 * time.Second
	peerProbeSlack = 5 * time.Second
	// temporaryStoreTime is how long a temporary store is kept at least for its first user.
	temporaryStoreTime = time.Minute
)

// storeAPI implements api.StoresServer.
type storeAPI struct {
	api.UnimplementedStoresServer
	*Server
}

func storeRecord(r *api.AddStoreRequest) meta.BackupStore {
	return meta.BackupStore{Name: r.GetName(), URL: r.GetUrl(), Bandwidth: r.GetBandwidthLimit(),
		Temporary: r.GetTemporary(), Secrets: withSecrets(meta.StoreSecrets{}, r.GetCredentials(), r.GetStoreKey())}
}

// withSecrets returns s with those secrets replaced that are given.
func withSecrets(s meta.StoreSecrets, c *api.StoreCredentials, storeKey []byte) meta.StoreSecrets {
	if c != nil {
		s.AccessKey, s.SecretKey, s.SessionToken = c.AccessKey, c.SecretKey, c.SessionToken
		s.Authorities = string(c.Authorities)
	}
	if len(storeKey) > 0 {
		s.StoreKey = string(storeKey)
	}
	return s
}

func presentStore(b meta.BackupStore) *api.NamedStore {
	return &api.NamedStore{Name: b.Name, Url: b.URL, Encrypted: b.Encrypted(), MayDelete: b.MayDelete,
		BandwidthLimit: b.Bandwidth, Temporary: b.Temporary}
}

// AddStore implements api.StoresServer.
func (a storeAPI) AddStore(ctx context.Context, r *api.AddStoreRequest) (*api.StoreTest, error) {
	b := storeRecord(r)
	if err := meta.CanAddBackupStore(ctx, a.store, b); err != nil { // a test would encrypt an empty store
		return nil, err
	}
	out, err := a.testStore(ctx, &b)
	if err != nil {
		return nil, err
	}
	return out, meta.AddBackupStore(ctx, a.store, b)
}

// SetStore implements api.StoresServer.
func (a storeAPI) SetStore(ctx context.Context, r *api.SetStoreRequest) (*api.StoreTest, error) {
	return a.changeStore(ctx, r, r.Credentials != nil || len(r.StoreKey) > 0)
}

// TestStore implements api.StoresServer.
func (a storeAPI) TestStore(ctx context.Context, r *api.StoreRequest) (*api.StoreTest, error) {
	return a.changeStore(ctx, &api.SetStoreRequest{Name: r.Name}, true)
}

func (a storeAPI) changeStore(ctx context.Context, r *api.SetStoreRequest, test bool) (*api.StoreTest, error) {
	out := &api.StoreTest{}
	b, err := meta.ChangeBackupStore(ctx, a.store, r.Name, func(b *meta.BackupStore) (err error) {
		if len(r.StoreKey) > 0 && !b.Encrypted() {
			return block.Errorf(block.Invalid,
				"store %q is not encrypted, and a store is never both: add one with a new prefix and --store-key",
				b.Name)
		}
		if b.Secrets = withSecrets(b.Secrets, r.Credentials, r.StoreKey); r.BandwidthLimit != nil {
			b.Bandwidth = *r.BandwidthLimit
		}
		if test {
			out, err = a.testStore(ctx, b)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	out.Store = presentStore(b)
	out.Store.UsedBy, err = meta.BackupStoreUsers(ctx, a.store, b.Name)
	return out, err
}

// testStore tests a store here and from the other gateways, and sets MayDelete.
func (s *Server) testStore(ctx context.Context, b *meta.BackupStore) (*api.StoreTest, error) {
	opened, err := stores.OpenRecord(*b)
	if err != nil {
		return nil, err
	}
	gateways, err := meta.ListGateways(ctx, s.store)
	if err != nil {
		return nil, err
	}
	id, out, keys := block.NewUUID(), &api.StoreTest{Passed: []string{s.id}}, b.Secrets
	ask := func(ctx context.Context, conn grpc.ClientConnInterface) (*api.ProbeStoreResponse, error) {
		return api.NewStoresClient(conn).ProbeStore(ctx, &api.ProbeStoreRequest{Id: block.FormatUUID(id),
			Store: &api.AddStoreRequest{Url: b.URL, StoreKey: []byte(keys.StoreKey), Credentials: &api.StoreCredentials{
				AccessKey: keys.AccessKey, SecretKey: keys.SecretKey, SessionToken: keys.SessionToken,
				Authorities: []byte(keys.Authorities)}}})
	}
	failing := s.id
	b.MayDelete, err = opened.Probe(ctx, id, func() error {
		for _, answer := range queryOthers(ctx, s, gateways, storeProbeTime+peerProbeSlack, ask) {
			switch {
			case answer.err != nil:
				out.Silent = append(out.Silent, answer.gateway)
			case answer.value.Problem != "":
				failing = answer.gateway
				return block.Errorf(block.Unavailable, "%s", answer.value.Problem)
			default:
				out.Passed = append(out.Passed, answer.gateway)
			}
		}
		return nil
	})
	if err != nil {
		return nil, block.Wrap(block.KindOf(err), err, "gateway %q cannot use the store", failing)
	}
	out.Store = presentStore(*b)
	return out, nil
}

// ProbeStore implements api.StoresServer.
func (a storeAPI) ProbeStore(ctx context.Context, r *api.ProbeStoreRequest) (*api.ProbeStoreResponse, error) {
	id, err := block.ParseUUID(r.Id)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, storeProbeTime)
	defer cancel()
	opened, err := stores.OpenRecord(storeRecord(r.Store))
	if err == nil {
		err = opened.FindProbe(ctx, id)
	}
	if err == nil {
		_, err = opened.Probe(ctx, block.NewUUID(), func() error { return nil })
	}
	out := &api.ProbeStoreResponse{}
	if err != nil {
		out.Problem = err.Error()
	}
	return out, nil
}

// RemoveStore implements api.StoresServer.
func (a storeAPI) RemoveStore(ctx context.Context, r *api.StoreRequest) (*api.NamedStore, error) {
	b, err := meta.RemoveBackupStore(ctx, a.store, r.Name, 0, func(due []meta.Unpin) {
		limit := unpinTime
		if end, ok := ctx.Deadline(); ok {
			limit = min(limit, time.Until(end)/2)
		}
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		// An operator may give up a store that is gone.
		if err := tryTogether(due, func(u meta.Unpin) error { return a.unpin(ctx, u) }); err != nil {
			a.log.Warn("cannot unpin a backup in a store that is being removed", "store", r.Name, "err", err)
		}
	})
	return presentStore(b), err
}

// ListStores implements api.StoresServer.
func (a storeAPI) ListStores(ctx context.Context, _ *api.ListStoresRequest) (*api.ListStoresResponse, error) {
	all, err := meta.ListBackupStores(ctx, a.store)
	who, _ := authz.From(ctx)
	out := &api.ListStoresResponse{}
	for _, b := range all {
		shown := presentStore(b)
		if a.guard.Allows(who, authz.Monitor, authz.Volume{}) {
			if shown.UsedBy, err = meta.BackupStoreUsers(ctx, a.store, b.Name); err != nil {
				return nil, err
			}
		}
		out.Stores = append(out.Stores, shown)
	}
	return out, err
}

// tendStores removes temporary stores that nothing uses, passes new limits on, and repeats failed descriptions.
func (s *Server) tendStores(ctx context.Context) {
	tick := time.NewTicker(temporaryStoreTime)
	defer tick.Stop()
	for seen := []meta.BackupStore(nil); ; {
		select {
		case <-tick.C:
			seen = s.dropTemporaryStores(ctx, seen)
			s.stores.Follow(seen)
			s.describeAgain(ctx)
			tick.Reset(temporaryStoreTime)
		case <-ctx.Done():
			return
		}
	}
}

// dropTemporaryStores removes those that are unused, and as the last round has seen them. It returns what it sees.
func (s *Server) dropTemporaryStores(ctx context.Context, seen []meta.BackupStore) []meta.BackupStore {
	for _, b := range seen {
		if !b.Temporary {
			continue
		}
		if _, err := meta.RemoveBackupStore(ctx, s.store, b.Name, b.Revision, nil); err == nil {
			s.log.Info("removed a temporary store and its keys", "store", b.Name)
		} else if !errors.Is(err, block.Busy) && !errors.Is(err, block.NotFound) {
			s.log.Debug("a temporary store stays", "store", b.Name, "err", err)
		}
	}
	seen, _ = meta.ListBackupStores(ctx, s.store) // after an error, the next round looks again
	return seen
}
