package meta

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/internal/enroll"
)

// clientsPrefix, followed by an ID, is the key of a ClientMeta.
const clientsPrefix = Root + "clients/"

// ClientMeta notes a machine that has joined as a client. It is for people: the certificate alone says who a client is.
type ClientMeta struct {
	V    int         `json:"v"`
	ID   string      `json:"id"`
	Name string      `json:"name"`
	Role enroll.Role `json:"role"`
	// Expires is when its latest certificate ends, in seconds since 1970.
	Expires int64 `json:"expires"`
}

// Identity returns what the client's certificate says.
func (c ClientMeta) Identity() enroll.Identity {
	return enroll.Identity{Role: c.Role, ID: c.ID, Name: c.Name}
}

func decodeClient(kv KV) (c ClientMeta, err error) {
	err = decode(kv, &c, &c.V)
	return c, err
}

// ListClients returns the clients whose certificates are valid at the time now.
func ListClients(ctx context.Context, s Store, now time.Time) ([]ClientMeta, error) {
	all, err := list(ctx, s, clientsPrefix, decodeClient)
	return slices.DeleteFunc(all, func(c ClientMeta) bool { return c.Expires < now.Unix() }), err
}

// NoteClient stores c, unless a certificate of that client is noted that lasts as long.
func NoteClient(ctx context.Context, s Store, c ClientMeta) error {
	c.V = Format
	return attempt(ctx, "note a client", func() (bool, error) {
		kv, err := s.Get(ctx, clientsPrefix+c.ID)
		if err != nil {
			return false, err
		}
		if was, err := decodeClient(kv); err == nil && was.Expires >= c.Expires {
			return true, nil
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, encode(c), 0)}})
		return r.Succeeded, err
	})
}

// ForgetClients removes the notes of clients whose certificates have expired.
func ForgetClients(ctx context.Context, s Store, now time.Time) error {
	kvs, _, err := s.List(ctx, clientsPrefix)
	for _, kv := range kvs {
		if c, bad := decodeClient(kv); err == nil && bad == nil && c.Expires < now.Unix() {
			_, err = s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Delete(kv.Key)}})
		}
	}
	return err
}

// Credentials say who others take a separate node or gateway for, as of its start. They only serve to refuse a change
// of the access rules that would cut it off.
type Credentials struct {
	// Names and Fingerprint are those of its certificate. Without TLS, it has the names of its user, and UID.
	Names       []string `json:"names,omitempty"`
	Fingerprint string   `json:"fingerprint,omitempty"`
	UID         int      `json:"uid,omitempty"`
}
