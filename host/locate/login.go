package locate

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfile"
	"firn.io/firn/internal/vfs"
)

// Destination is where a command is about to connect, and what proves that the right cluster answers there.
type Destination struct {
	// Profile is the id of a cluster with an authority of its own, or the path of a gateway's file.
	Profile string `json:"profile,omitempty"`
	// APIs and CA are those of the flags, if there is no profile.
	APIs []string `json:"apis,omitempty"`
	CA   string   `json:"ca,omitempty"`
}

// DestinationOf returns the destination for what was found, which may be nil, and for --api and --tls-ca.
func DestinationOf(found Cluster, apis []string, ca string) Destination {
	if c, ok := found.(*servers); ok && Described(c) {
		c.mu.Lock()
		defer c.mu.Unlock()
		return Destination{Profile: c.holder.Profile().Cluster.String()}
	}
	if Described(found) {
		return Destination{Profile: found.Path()}
	}
	if ca != "" {
		ca = absolute(ca)
	}
	return Destination{APIs: apis, CA: ca}
}

func (d Destination) covers(o Destination) bool {
	return d.Profile == o.Profile && d.CA == o.CA &&
		!slices.ContainsFunc(o.APIs, func(addr string) bool { return !slices.Contains(d.APIs, addr) })
}

type login struct {
	Destination
	Cluster string `json:"cluster"`
	Token   string `json:"token"`
}

// Logins is the path of the file with a user's tokens, the latest first. If it is empty, there are none.
type Logins string

func (l Logins) load() (all []login, _ error) {
	if !exists(string(l)) { // also if the home folder is that of another user
		return nil, nil
	}
	text, err := textfile.ReadRaw(string(l))
	if err != nil && !errors.Is(err, fs.ErrNotExist) || err == nil && json.Unmarshal(text, &all) != nil {
		return nil, block.Errorf(block.Invalid, "cannot read %s: remove it, and run `firn login` again", l)
	}
	return all, nil
}

// Token returns the token that was saved for d, or "".
func (l Logins) Token(ctx context.Context, d Destination) (string, error) {
	all, err := l.load()
	i := slices.IndexFunc(all, func(saved login) bool { return saved.covers(d) })
	if i < 0 {
		return "", err
	}
	if d.Profile != "" || d.CA != "" {
		return all[i].Token, nil
	}
	// Without TLS, nothing but its own word says which cluster has the port by now.
	rpc, err := client.New(client.Config{Gateways: d.APIs})
	if err != nil {
		return "", err
	}
	defer rpc.Close()
	there, err := rpc.Access.WhoAmI(ctx, &api.WhoAmIRequest{})
	if err != nil && !errors.Is(err, client.ErrUnknownMethod) {
		return "", err
	} else if there.GetClusterId() != all[i].Cluster {
		return "", nil
	}
	return all[i].Token, nil
}

// Save keeps a token of a cluster for d, in place of earlier ones.
func (l Logins) Save(d Destination, cluster, token string) error {
	_, err := l.replace(d, login{d, cluster, token})
	return err
}

// Forget removes the tokens for d, and reports whether there were any.
func (l Logins) Forget(d Destination) (bool, error) { return l.replace(d) }

func (l Logins) replace(d Destination, by ...login) (had bool, _ error) {
	dir := filepath.Dir(string(l))
	switch {
	case l == "" && len(by) == 0:
		return false, nil
	case l == "":
		return false, block.Errorf(block.Invalid, "there is no folder to keep the token in: set HOME, or use --token-file")
	case len(by) > 0:
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return false, err
		}
	}
	// Commands that run at once take turns, where the folder can be locked.
	if lock, err := os.Open(dir); err == nil {
		defer lock.Close()
		_ = syscall.Flock(int(lock.Fd()), syscall.LOCK_EX)
	}
	all, err := l.load()
	before := len(all)
	all = slices.DeleteFunc(all, func(saved login) bool { return saved.covers(d) || d.covers(saved.Destination) })
	if had = len(all) < before; err != nil || !had && len(by) == 0 {
		return false, err
	}
	text, _ := json.MarshalIndent(append(by, all...), "", "  ") // strings always encode
	return had, vfs.WriteFileAtomic(vfs.NewOS(), string(l), text)
}

// ReadToken returns the token in the file of --token-file.
func ReadToken(path string) (string, error) {
	if _, err := authz.ParseToken(path); err == nil {
		return "", block.Errorf(block.Invalid,
			"--token-file was given the token itself: put it into a file, or paste it into `firn login`")
	}
	text, err := textfile.Read(path)
	var token string
	if err == nil {
		token, err = authz.ParseToken(string(text))
	}
	if err != nil {
		return "", block.Wrap(block.Invalid, err, "--token-file")
	}
	return token, nil
}
