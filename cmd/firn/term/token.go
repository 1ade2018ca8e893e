package term

import (
	"cmp"
	"context"

	"firn.io/firn/client"
	"firn.io/firn/host/locate"
)

// Token returns the token of --token-file, or else the one that `firn login` has kept for the cluster, or "".
func (r *Remote) Token() (string, error) {
	switch {
	case r.TokenFile != "":
		return locate.ReadToken(r.TokenFile)
	case r.login != nil:
		return r.login()
	}
	return "", nil
}

// Destination returns what the cluster's token is saved for.
func (r *Remote) Destination() (locate.Destination, error) {
	found, err := r.Found()
	return locate.DestinationOf(found, r.Addrs(), r.tls.CA), err
}

func (r *Remote) savedToken(ctx context.Context) (string, error) {
	d, err := r.Destination()
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(r.timeout, client.DefaultTimeout))
	defer cancel()
	return r.Search.Logins.Token(ctx, d)
}

// Present makes the command use token, whatever its flags say.
func (r *Remote) Present(token string) {
	r.TokenFile, r.login = "", func() (string, error) { return token, nil }
}
