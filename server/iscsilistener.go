package server

import (
	"cmp"
	"context"
	"net"
	"strings"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/iscsi"
)

// ISCSIConfig says where and how volumes are served over iSCSI.
type ISCSIConfig struct {
	Addr string // empty: nowhere
	// Advertise is where initiators reach Addr, if that cannot be found out.
	Advertise string
	// Auto offers each volume that no access rules close as a target.
	Auto bool
	// Sessions limits the gateway's sessions.
	Sessions int
}

// maxISCSISessions is the limit of --iscsi-sessions. Session numbers have 16 bits.
const maxISCSISessions = 1 << 14

func (f *ISCSIConfig) check() error {
	if f.Sessions < 1 || f.Sessions > maxISCSISessions {
		return block.Errorf(block.Invalid, "--iscsi-sessions %d: use 1 to %d", f.Sessions, maxISCSISessions)
	}
	return nil
}

func (f *ISCSIConfig) listen(ctx context.Context, parts *daemon.Stack) (front iscsiListener, err error) {
	if f.Addr == "" {
		return front, nil
	}
	if front.l, err = iscsi.Listen(ctx, f.Addr); err != nil {
		return front, address.ListenError("--iscsi", f.Addr, err)
	}
	parts.PushListener("iSCSI listener", front.l)
	front.portal, front.auto, front.sessions = f.Advertise, f.Auto, f.Sessions
	front.reached = cmp.Or(f.Advertise, address.Reached(front.l.Addr()))
	return front, nil
}

// iscsiListener is an iSCSI listener that does not serve yet. l is nil without iSCSI. The fields portal and
// reached are both addresses of this gateway in iSCSI discovery. This gateway reports portal, if it is set; the
// other gateways report reached.
type iscsiListener struct {
	l               net.Listener
	portal, reached string
	auto            bool
	sessions        int
}

// register adds the iSCSI portal and its portal group tag to the gateway's registration.
func (f iscsiListener) register(ctx context.Context, store meta.Store, g *meta.GatewayMeta) error {
	if f.l == nil {
		return nil
	}
	tag, err := meta.PortTag(ctx, store, g.ID)
	if err != nil {
		return err
	}
	g.Tag, g.ISCSI = tag, f.reached
	return nil
}

// shareNBDRules tells the other gateways whether this one closes the volumes with --nbd-allow. It warns if any
// gateway's rules take this one's automatic targets away.
func (f *gatewayListeners) shareNBDRules(ctx context.Context, store meta.Store, id string) error {
	if err := meta.SetNBDRules(ctx, store, id, f.access.allow != nil); err != nil || !f.iscsi.auto {
		return err
	}
	c, err := meta.LoadISCSI(ctx, store)
	if err == nil && len(c.NBDRules) > 0 {
		f.log.Warn("there are no automatic iSCSI targets, since --nbd-allow closes all volumes",
			"gateway", strings.Join(c.NBDRules, ","), "remedy",
			"put volumes into targets with `firn iscsi lun add`; --iscsi-auto=false ends this warning")
	}
	return err
}
