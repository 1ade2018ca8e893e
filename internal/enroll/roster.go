// Package enroll holds what the servers of a cluster share with the machines that join it: invitations, the list of
// servers, the identity in a certificate, the protocol of the membership port, and the folder in which a machine keeps
// its certificate. docs/internals/protocol/membership.md describes them.
package enroll

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// DefaultPort is the first port of a server.
const DefaultPort = 7440

// MaxServers bounds a cluster. Each server has a member of etcd, and greets all others every second.
const MaxServers = 32

// Port is the distance of a port from the first one of its server.
type Port int

// The ports of a server. Further nodes of a server follow PortNode.
const (
	PortMembership Port = iota
	PortAPI
	PortNBD
	PortEtcd
	PortEtcdPeer
	PortNode
	// maxPorts leaves room for the nodes of `firn up --nodes`.
	maxPorts = 32
)

func (p Port) String() string {
	return [...]string{"membership", "API", "NBD", "etcd", "etcd's peers", "node"}[min(p, PortNode)]
}

// Address is the HOST:PORT of a server's first port.
type Address string

var hostName = regexp.MustCompile(`^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$`)

// ParseAddress parses HOST or HOST:PORT.
func ParseAddress(text string) (Address, error) {
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		host, port = strings.Trim(text, "[]"), strconv.Itoa(DefaultPort)
	}
	host = strings.ToLower(host)
	n, err := strconv.ParseUint(port, 10, 16)
	ip := net.ParseIP(host)
	if err != nil || n == 0 || n > 1<<16-maxPorts || ip == nil && !hostName.MatchString(host) || ip.IsUnspecified() {
		return "", block.Errorf(block.Invalid,
			"--address %.80q: give the address or name at which other servers reach this one, such as 10.0.0.1 or 10.0.0.1:7440, or its network, such as 10.0.0.0/24", text)
	}
	if ip != nil {
		host = ip.String()
	}
	return Address(net.JoinHostPort(host, strconv.Itoa(int(n)))), nil
}

// Host returns the address without its port.
func (a Address) Host() string {
	host, _, _ := net.SplitHostPort(string(a))
	return host
}

// At returns the HOST:PORT of one of the server's ports.
func (a Address) At(p Port) string {
	host, port, _ := net.SplitHostPort(string(a))
	first, _ := strconv.Atoi(port)
	return net.JoinHostPort(host, strconv.Itoa(first+int(p)))
}

// Server is an entry of the Roster.
type Server struct {
	// Number is never given out twice. It is also the id of the server's first node.
	Number uint32  `json:"number"`
	ID     string  `json:"id"`
	Host   string  `json:"host"`
	Addr   Address `json:"addr"`
	// Nodes is how many nodes it has. Their ids are consecutive.
	Nodes int `json:"nodes"`
	// Leaving means that the server is removed as soon as etcd can do without its vote.
	Leaving bool `json:"leaving,omitzero"`
}

// Name returns what the server, its zone and its member of etcd are called.
func (s Server) Name() string { return fmt.Sprintf("server-%d", s.Number) }

func (s Server) String() string { return fmt.Sprintf("%s (%s)", s.Name(), s.Addr.Host()) }

// NodeIDs returns the ids of the server's nodes.
func (s Server) NodeIDs() (out []block.NodeID) {
	for i := range min(s.Nodes, maxPorts) {
		out = append(out, block.NodeID(s.Number)+block.NodeID(i))
	}
	return out
}

// NodeAddr returns the address of one of the server's nodes. The first has index 0.
func (s Server) NodeAddr(index int) string { return s.Addr.At(PortNode + Port(index)) }

// Roster lists the servers of a cluster. It is changed in etcd, and every server and client keeps a copy.
type Roster struct {
	// Era counts the rescues, and Version the changes.
	Era     uint64 `json:"era"`
	Version uint64 `json:"version"`
	// Etcd identifies the etcd in use: 0, or a random number that a rescue has chosen.
	Etcd uint64 `json:"etcd"`
	// Next is the number of the next server. A lower one that is not listed was removed.
	Next    uint32   `json:"next"`
	Servers []Server `json:"servers"`
	// Rescuing means that a rescue has begun, and not finished.
	Rescuing bool `json:"rescuing,omitzero"`
	// Retired are nodes of removed servers that the catalog may still list.
	Retired []block.NodeID `json:"retired,omitempty"`
}

// Newer reports whether r replaces old. Of two rescues at the same moment, one wins.
func (r Roster) Newer(old Roster) bool {
	return slices.Compare([]uint64{r.Era, r.Etcd, r.Version}, []uint64{old.Era, old.Etcd, old.Version}) > 0
}

// Find returns the server with that ID, or nil.
func (r Roster) Find(id string) *Server {
	if i := slices.IndexFunc(r.Servers, func(s Server) bool { return s.ID == id }); i >= 0 {
		return &r.Servers[i]
	}
	return nil
}

// Admits refuses a server that was removed, or that belongs to the side which a rescue gave up. A server that has
// joined since r was written is admitted (M2).
func (r Roster) Admits(who Identity) error {
	if who.Role != RoleServer || r.Find(who.ID) != nil || who.Era >= r.Era && who.Number >= r.Next {
		return nil
	}
	return block.Errorf(block.Denied, "server-%d was removed from the cluster, or given up by `firn rescue`",
		who.Number)
}

// AdmitsPeer is Admits for the other side of a connection.
func (r Roster) AdmitsPeer(c tls.ConnectionState) error {
	who, err := Peer(c)
	if err != nil {
		return err
	}
	return r.Admits(who)
}

// Role says what a certificate of the cluster opens.
type Role string

// The roles. Servers and clients have different authorities.
const (
	RoleServer Role = "server" // everything
	RoleAdmin  Role = "admin"  // volumes and the API
	RoleAttach Role = "attach" // volumes
	// RoleGranted has only what is granted to its name.
	RoleGranted Role = "granted"
)

var roles = []Role{RoleServer, RoleAdmin, RoleAttach, RoleGranted}

// Identity is what a certificate of the cluster says about its holder.
type Identity struct {
	Role Role
	ID   string
	// Name is the common name of the certificate. A client without one is called ClientName(ID).
	Name string
	// Number and Era are 0 for clients.
	Number uint32
	Era    uint64
	// Renew is when the holder should get a new certificate.
	Renew time.Time
}

// URI returns the identity as a certificate holds it.
func (i Identity) URI() *url.URL {
	return &url.URL{Scheme: "firn", Opaque: fmt.Sprintf("%s:%s:%d:%d:%d", i.Role, i.ID, i.Number, i.Era,
		i.Renew.Unix())}
}

// IdentityOf reads the identity in a certificate. The caller has verified the certificate.
func IdentityOf(c *x509.Certificate) (who Identity, _ error) {
	who.Name = c.Subject.CommonName
	for _, u := range c.URIs {
		var renew int64
		_, err := fmt.Sscan(strings.ReplaceAll(u.Opaque, ":", " "), &who.Role, &who.ID, &who.Number, &who.Era, &renew)
		if who.Renew = time.Unix(renew, 0); err == nil && u.Scheme == "firn" && slices.Contains(roles, who.Role) {
			return who, nil
		}
	}
	return Identity{}, block.Errorf(block.Denied, "the certificate of %q was not issued by `firn join`", c.Subject)
}

// Peer returns the identity of the other side of a connection.
func Peer(c tls.ConnectionState) (Identity, error) {
	if len(c.VerifiedChains) == 0 {
		return Identity{}, block.Errorf(block.Denied, "this needs a certificate of the cluster: see `firn invite`")
	}
	return IdentityOf(c.VerifiedChains[0][0])
}
