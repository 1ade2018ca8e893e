package backup

import (
	"context"
	"crypto/sha256"
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/seal"
	store "firn.io/firn/tier/backup"
)

// IsName reports whether the place of a URL has the name of a store.
func IsName(text string) bool { return meta.CheckStoreName(text) == nil }

func listStores(ctx context.Context, r image.Remote) ([]*api.NamedStore, error) {
	all, err := progress.Call(ctx, r, "listing stores", r.Client.Stores.ListStores, &api.ListStoresRequest{})
	return all.GetStores(), err
}

// FindStore returns the cluster's store of that name.
func FindStore(ctx context.Context, r image.Remote, name string) (*api.NamedStore, error) {
	if err := meta.CheckStoreName(name); err != nil {
		return nil, err
	}
	all, err := listStores(ctx, r)
	if err != nil {
		return nil, err
	}
	for _, s := range all {
		if s.Name == name {
			return s, nil
		}
	}
	return nil, block.Errorf(block.NotFound, "there is no store %q: `firn store ls` lists them", name)
}

// URLOf returns the URL of a named store. The error is of kind Invalid, since the name may be a mistaken URL.
func URLOf(ctx context.Context, r image.Remote, name string) (string, error) {
	s, err := FindStore(ctx, r, name)
	if err != nil {
		return "", block.Errorf(block.Invalid,
			"%q is not the URL of an object store (for a folder put file:// before its full path), nor a known name: %v",
			name, err)
	}
	return s.Url, nil
}

// callersCredentials returns the URL and the credentials with which gateways reach what the caller does.
func callersCredentials(ctx context.Context, r image.Remote, url string) (string, *api.StoreCredentials, error) {
	url, c, err := store.FromEnvironment(ctx, url)
	if c.SessionToken != "" {
		r.Warn("these keys have a session token, and will expire: before that, run `firn store set NAME --credentials`")
	}
	return url, &api.StoreCredentials{AccessKey: c.AccessKey, SecretKey: c.SecretKey, SessionToken: c.SessionToken,
		Authorities: []byte(c.Authorities)}, err
}

// AddStore completes req with the store's URL and the caller's keys, and sends it.
func AddStore(ctx context.Context, r image.Remote, at Location, req *api.AddStoreRequest) (*api.StoreTest, error) {
	if err := meta.CheckStoreName(req.Name); err != nil {
		return nil, err
	}
	keys, err := seal.ReadFile(at.KeyFile)
	if err != nil {
		return nil, err
	}
	req.StoreKey = seal.Export(keys)
	if req.Url, req.Credentials, err = callersCredentials(ctx, r, at.URL); err != nil {
		return nil, err
	}
	return progress.Call(ctx, r, "testing the store", r.Client.Stores.AddStore, req)
}

// SetStore sends req, with the key in keyFile if that is named, and with the caller's credentials if asked.
func SetStore(ctx context.Context, r image.Remote, req *api.SetStoreRequest, keyFile string,
	credentials bool) (*api.StoreTest, error) {
	keys, err := seal.ReadFile(keyFile)
	if err != nil {
		return nil, err
	}
	if req.StoreKey = seal.Export(keys); credentials {
		s, err := FindStore(ctx, r, req.Name)
		if err != nil {
			return nil, err
		}
		if _, req.Credentials, err = callersCredentials(ctx, r, s.Url); err != nil {
			return nil, err
		}
	}
	return progress.Call(ctx, r, "changing the store", r.Client.Stores.SetStore, req)
}

// EnsureStore returns the name by which gateways know a store. If they do not, it adds a temporary one, which must get
// its user within a minute.
func EnsureStore(ctx context.Context, r image.Remote, at Location) (name string, err error) {
	if IsName(at.URL) {
		s, err := FindStore(ctx, r, at.URL)
		return s.GetName(), err
	}
	all, err := listStores(ctx, r)
	if err != nil {
		return "", err
	}
	for _, s := range all {
		switch {
		case !sameURL(s.Url, at.URL):
		case !s.Temporary:
			return s.Name, nil
		default:
			name = s.Name
		}
	}
	if name != "" { // a change begins its minute anew
		_, err = SetStore(ctx, r, &api.SetStoreRequest{Name: name}, "", false)
		return name, err
	}
	name = fmt.Sprintf("temporary-%.4x", sha256.Sum256([]byte(at.URL)))
	if _, err := AddStore(ctx, r, at, &api.AddStoreRequest{Name: name, Temporary: true}); err != nil {
		return "", err
	}
	r.Warnf("the cluster keeps this store and its keys as %q, for as long as it needs them", name)
	return name, nil
}

// sameURL is sameStore for URLs as users write them.
func sameURL(a, b string) bool {
	first, err := store.Open(a, nil)
	if err != nil {
		return false
	}
	second, err := store.Open(b, nil)
	return err == nil && sameStore(first.String(), second.String())
}
