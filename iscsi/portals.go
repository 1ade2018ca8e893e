package iscsi

import (
	"errors"
	"fmt"
	"net"
	"strings"

	"firn.io/firn/iscsi/pdu"
	"firn.io/firn/iscsi/scsi"
)

// Portal is an address at which initiators reach a target, with its target portal group tag.
type Portal struct {
	Addr string // "host:port"
	Tag  uint16
}

// MovedError is returned by Targets.Open if the initiator should log in at another portal, given as
// "host:port". The initiator follows the redirect automatically (RFC 7143, 11.13.5).
type MovedError struct{ Portal string }

func (e *MovedError) Error() string { return "iscsi: the target has moved to " + e.Portal }

// redirect returns the text for a login response that redirects the initiator. The address has no
// portal group tag (13.8).
func redirect(err error) (text []byte) {
	if moved := (*MovedError)(nil); errors.As(err, &moved) {
		text = pdu.AppendText(nil, "TargetAddress", withoutZone(moved.Portal))
	}
	return text
}

func (p Portal) String() string { return fmt.Sprintf("%s,%d", withoutZone(p.Addr), p.Tag) }

// withoutZone removes the zone from an address such as "[fe80::1%eth0]:3260". A zone has a meaning
// only on this machine, and initiators refuse an address that has one.
func withoutZone(addr string) string {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return addr
	}
	host, _, _ = strings.Cut(host, "%")
	return net.JoinHostPort(host, port)
}

// portals returns the portals that discovery reports, this server's own first.
func (s *Server) portals(nc net.Conn) []string {
	own := s.opt.Portals
	if len(own) == 0 {
		own = []string{nc.LocalAddr().String()}
	}
	var out []string
	for _, addr := range own {
		out = append(out, Portal{addr, s.opt.Tag}.String())
	}
	if s.opt.OtherPortals != nil {
		for _, p := range s.opt.OtherPortals() {
			out = append(out, p.String())
		}
	}
	return out
}

// EndSessions ends the sessions that use the unit and have one of the given nexuses. It does not
// wait for their end. Their initiators log in again.
func (s *Server) EndSessions(u *scsi.Unit, nexuses []*scsi.Nexus, why string) {
	ends := map[*scsi.Nexus]bool{}
	for _, n := range nexuses {
		ends[n] = true
	}
	for _, n := range s.sharing(u) {
		if ends[n.nexus] && !n.c.isInterrupted() {
			n.log.Info("ending an iSCSI session", "err", why)
			n.c.interrupt()
		}
	}
}
