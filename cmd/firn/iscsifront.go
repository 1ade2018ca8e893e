package main

import (
	"cmp"
	"context"
	"net"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/iscsi"
)

// iscsiFlags defines where and how volumes are served over iSCSI.
type iscsiFlags struct {
	addr, advertise string
	auto            bool
	sessions        int
}

// maxISCSISessions is the limit of --iscsi-sessions. Session numbers have 16 bits.
const maxISCSISessions = 1 << 14

func (f *iscsiFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.addr, "iscsi", "",
		"serve volumes over iSCSI here: HOST:PORT, or HOST for port 3260; empty: nowhere")
	cmd.Flags().StringVar(&f.advertise, "advertise-iscsi", "",
		"HOST:PORT at which initiators reach --iscsi (default: its address, or this machine's)")
	cmd.Flags().BoolVar(&f.auto, "iscsi-auto", true,
		"offer each volume that no access rules close as a target open to everybody")
	cmd.Flags().IntVar(&f.sessions, "iscsi-sessions", 1024,
		"iSCSI sessions that this gateway may have; an initiator has one for each target")
}

func (f *iscsiFlags) check() error {
	if f.sessions < 1 || f.sessions > maxISCSISessions {
		return block.Errorf(block.Invalid, "--iscsi-sessions %d: use 1 to %d", f.sessions, maxISCSISessions)
	}
	return nil
}

func (f *iscsiFlags) listen(ctx context.Context, parts *daemon.Stack) (front iscsiFront, err error) {
	if f.addr == "" {
		return front, nil
	}
	if front.l, err = iscsi.Listen(ctx, f.addr); err != nil {
		return front, address.ListenError("--iscsi", f.addr, err)
	}
	parts.PushListener("iSCSI listener", front.l)
	front.portal, front.auto, front.sessions = f.advertise, f.auto, f.sessions
	front.reached = cmp.Or(f.advertise, address.Reached(front.l.Addr()))
	return front, nil
}

// iscsiFront is an iSCSI listener that does not serve yet. l is nil without iSCSI. The fields portal and
// reached are both addresses of this gateway in iSCSI discovery. This gateway reports portal, if it is set; the
// other gateways report reached.
type iscsiFront struct {
	l               net.Listener
	portal, reached string
	auto            bool
	sessions        int
}

// register adds the iSCSI portal and its portal group tag to the gateway's registration.
func (f iscsiFront) register(ctx context.Context, store meta.Store, g *meta.GatewayMeta) error {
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
func (f *fronts) shareNBDRules(ctx context.Context, store meta.Store, id string) error {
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
