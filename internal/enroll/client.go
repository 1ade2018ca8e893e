package enroll

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/vfs"
)

// claimFile holds ClientRequest.Claim.
const claimFile = "claim"

// MakeFolder creates the folder of a client's profile. Other users can see that there is a profile, but not read it.
func MakeFolder(dir string) error {
	err := os.MkdirAll(filepath.Dir(dir), 0o755)
	if err == nil {
		if err = os.Mkdir(dir, 0o700); err == nil {
			err = errors.Join(os.Chmod(dir, 0o711), vfs.NewOS().SyncDir(filepath.Dir(dir)))
		} else if errors.Is(err, os.ErrExist) {
			return nil
		}
	}
	return unwritable(err, dir)
}

// Matches reports whether the token invites to the cluster of the profile in dir.
func (t Token) Matches(dir string) bool {
	text, _ := vfs.ReadFile(vfs.NewOS(), ProfileFiles(dir).CA, maxMessageBytes) // what is unreadable matches nothing
	for b, rest := pem.Decode(text); b != nil; b, rest = pem.Decode(rest) {
		if authority, err := x509.ParseCertificate(b.Bytes); err == nil && t.Of(authority) {
			return true
		}
	}
	return false
}

// Join enrols a client, and stores its profile in the folder dir. It can be repeated. A client of the same cluster
// gets a new certificate, with the token's role.
func Join(ctx context.Context, dir string, t Token) (p Profile, _ error) {
	err := inFolder(ctx, dir, func(f folder) error {
		old, err := LoadProfile(dir)
		switch {
		case errors.Is(err, block.NotFound), errors.Is(err, block.Corrupt):
		case err != nil:
			return err
		case old.Self != "":
			return block.Errorf(block.Exists, "%s is the profile of a server: give --profile another folder", dir)
		case !t.Matches(dir):
			return block.Errorf(block.Exists,
				"this machine is a client of another cluster (%s): run `firn leave` first, or keep both with --profile DIR", dir)
		}
		claim, err := f.root.ReadFile(claimFile)
		if err != nil {
			claim = []byte(rand.Text())
			if err := f.write(claimFile, claim); err != nil {
				return err
			}
		}
		g, err := obtain(t.Addr, time.Time{}, func(q ClientRequest, a *ClientResponse) error {
			q.Claim, q.Name = string(claim), t.name
			return t.Call(ctx, PathEnroll, q, a)
		})
		if err != nil {
			return err
		}
		if g.Roster.Era < old.Roster.Era {
			return block.Errorf(block.Denied,
				"the server at %s was given up by `firn rescue`: run `firn invite --client` on one that went on",
				t.Addr)
		}
		p = Profile{Cluster: g.Cluster, Roster: g.Roster}
		return f.store(g)
	})
	return p, err
}

// Leave deletes the client's profile in dir, and reports whether there was one. It leaves that of a server alone.
func Leave(ctx context.Context, dir string) (was bool, _ error) {
	p, err := LoadProfile(dir)
	if errors.Is(err, block.NotFound) || p.Self != "" {
		return false, nil
	}
	err = inFolder(ctx, dir, func(f folder) error {
		for _, name := range []string{claimFile, CertificateFile, AuthoritiesFile, ProfileFile} {
			if err := errors.Join(f.remove(name+vfs.TempSuffix), f.remove(name)); err != nil {
				return unwritable(err, dir)
			}
		}
		return unwritable(f.dir.Sync(), dir)
	})
	_ = os.Remove(dir) // it stays if it has other files
	return true, err
}

// grant is a server's response, and the contents of CertificateFile if a certificate was asked for.
type grant struct {
	ClientResponse
	pair []byte
}

// WrongClock is the error for a new certificate that is worse than the one in use (M8).
func WrongClock(server Address) error {
	return block.Errorf(block.Unavailable,
		"a certificate from the server at %s would be expired, or older than the one in use: set the clocks of both machines", server)
}

// obtain asks a server for the certificate of a new key. It must be valid now, and not due for renewal before due.
func obtain(server Address, due time.Time, call func(ClientRequest, *ClientResponse) error) (g grant, _ error) {
	key, keyText, err := certs.NewKey()
	if err != nil {
		return g, err
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return g, err
	}
	if err := call(ClientRequest{Key: public}, &g.ClientResponse); err != nil {
		return g, err
	}
	g.pair = append([]byte(g.Certificate), keyText...)
	pair, err := tls.X509KeyPair(g.pair, g.pair)
	if err != nil {
		return g, block.Wrap(block.Corrupt, err, "the certificate that the server has issued")
	}
	who, err := IdentityOf(pair.Leaf)
	if err != nil {
		return g, err
	}
	if !certs.Current(pair.Leaf) || who.Renew.Before(due) {
		return g, WrongClock(server)
	}
	return g, nil
}

// store writes a grant. A newer roster, which another process may have stored, stays.
func (f folder) store(g grant) error {
	if g.pair != nil {
		if err := f.write(AuthoritiesFile, []byte(g.Authorities)); err != nil {
			return err
		}
		if err := f.write(CertificateFile, g.pair); err != nil {
			return err
		}
	}
	if old, err := LoadProfile(f.root.Name()); err == nil && !g.Roster.Newer(old.Roster) {
		return nil
	}
	text, err := Profile{Cluster: g.Cluster, Roster: g.Roster}.encode()
	if err != nil {
		return err
	}
	return f.write(ProfileFile, text)
}
