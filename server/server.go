// Package server runs Firn's roles: a storage node (NodeConfig), a gateway (GatewayConfig), or both with an
// embedded etcd (UpConfig). Start from DefaultNode, DefaultGateway or DefaultUp, and call Run.
//
// Only this package knows the concrete types of all parts of a server. It opens them in order, and closes them in
// reverse. Errors name settings by their flags.
package server

import (
	"cmp"
	"fmt"
	"io"
	"log/slog"
	"net"

	"firn.io/firn/api"
	"firn.io/firn/control/audit"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/server/member"
	"firn.io/firn/web"
)

// DefaultHTTP is where a gateway serves its HTTP pages, unless it is told otherwise.
const DefaultHTTP = "127.0.0.1:7480"

// DefaultNode returns the defaults of a node. ID, Disks and Etcd have none.
func DefaultNode() NodeConfig {
	return NodeConfig{Listen: "127.0.0.1:7410", HTTP: daemon.HTTPConfig{Addr: "127.0.0.1:7490"}, Balance: true,
		Tier: defaultTier(), Notes: "/var/lib/firn/" + notesName, IndexJournal: true}
}

// DefaultGateway returns the defaults of a gateway. ID, Data and Etcd have none.
func DefaultGateway() GatewayConfig {
	return GatewayConfig{Frontend: defaultFrontend(SSDConfig{Bytes: 10 << 30})}
}

// DefaultUp returns the defaults of a cluster in one process.
func DefaultUp() UpConfig {
	return UpConfig{Data: "./firn-data", Tier: defaultTier(), Frontend: defaultFrontend(SSDConfig{Bytes: 1 << 30}),
		CertLifetime: member.DefaultCertLifetime, IndexJournal: true, InitialServers: 3}
}

func defaultFrontend(ssd SSDConfig) FrontendConfig {
	return FrontendConfig{
		NBD:            api.DefaultNBD,
		API:            api.DefaultAPI,
		NBDConnections: 128,
		HTTP:           daemon.HTTPConfig{Addr: DefaultHTTP},
		ISCSI:          ISCSIConfig{Auto: true, Sessions: 1024},
		Memory:         MemoryConfig{Bytes: 256 << 20},
		SSD:            ssd,
	}
}

// Process connects a role to the program that runs it. All fields but those for the audit log must be set.
type Process struct {
	Log *slog.Logger
	// Version is the build that a gateway reports.
	Version string
	// Progress shows what the start waits for, and warnings that do not stop it.
	Progress progress.Reporter
	// Ready is called when the role serves, and again after `firn join`. An error stops the role.
	Ready func(Started) error
	// AuditFile gets the audit log. If it is "-" or empty, Stderr does, which is where Log writes to.
	AuditFile string
	Stderr    io.Writer

	audit *audit.Log
}

// Started describes a role that serves. Addresses that it does not serve are empty.
type Started struct {
	Cluster block.ClusterID
	// NBD, ISCSI, API and HTTP are where clients reach the role: the advertised addresses, or the loopback
	// address if a listener is bound to all addresses.
	NBD, ISCSI, API, HTTP string
	// Listen is where nodes and gateways reach a node.
	Listen string
	// AdvertisedNBD and AdvertisedAPI are the addresses in the gateway's registration.
	AdvertisedNBD, AdvertisedAPI string
	// NBDEverywhere is true if NBD is served on all addresses of the machine.
	NBDEverywhere bool
	// NBDRequiresTLS is true if NBD clients must use TLS.
	NBDRequiresTLS bool
	// Server and Address are the name and the first port of a server that has invited or joined others.
	Server, Address string
	// Nodes, Volumes and Targets are set by UpConfig.Run.
	Nodes   int
	Volumes []*api.Volume
	// Targets maps names of volumes to their automatic iSCSI targets, if they have one.
	Targets map[string]string
}

func (f *gatewayListeners) started(cluster block.ClusterID) Started {
	s := Started{
		Cluster:        cluster,
		NBD:            cmp.Or(f.cfg.AdvertiseNBD, address.Reached(f.nbd.Addr())),
		API:            address.Reached(f.api.Addr()),
		AdvertisedNBD:  f.nbdAddr,
		AdvertisedAPI:  f.apiAddr,
		NBDEverywhere:  address.Everywhere(f.nbd.Addr()),
		NBDRequiresTLS: f.access.require,
	}
	if f.iscsi.l != nil {
		s.ISCSI = cmp.Or(f.iscsi.portal, address.Reached(f.iscsi.l.Addr()))
	}
	if f.http != nil {
		s.HTTP = address.Reached(f.http.Addr())
	}
	return s
}

// ClientFlags returns the flags that a command needs to reach the API at addr, each after a space.
func (f *FrontendConfig) ClientFlags(addr string) string {
	out, t := "", &f.TLS
	if addr != api.DefaultAPI {
		out += " --api " + addr
	}
	if t.Cert != "" {
		out += fmt.Sprintf(" --tls-cert %s --tls-key %s --tls-ca %s",
			textfmt.QuotePath(t.Cert), textfmt.QuotePath(t.Key), textfmt.QuotePath(t.CA))
	} else if !address.IsLoopback(addr) {
		out += " --insecure"
	}
	return out
}

func openHTTP(cfg daemon.HTTPConfig, parts *daemon.Stack) (net.Listener, *daemon.Page, error) {
	cfg.Summary = web.Without
	return daemon.OpenHTTP(cfg, parts)
}
