package address

import (
	"context"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
	"syscall"

	"firn.io/firn/internal/block"
)

// Own is an address of this machine, with the length of its network.
type Own struct {
	netip.Prefix
	Interface string
	// Expires means that it is leased, as by DHCP.
	Expires bool
	// Extra means that it is likely to go: it is floating, temporary or deprecated.
	Extra bool
}

// OwnAddresses returns the global addresses of the interfaces that are up.
func OwnAddresses() (out []Own, _ error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	table, err := syscall.NetlinkRIB(syscall.RTM_GETADDR, syscall.AF_UNSPEC) // package net leaves out the flags
	if err != nil {
		return nil, err
	}
	messages, err := syscall.ParseNetlinkMessage(table)
	for _, m := range messages {
		var h syscall.IfAddrmsg
		if _, err := binary.Decode(m.Data, binary.NativeEndian, &h); err != nil || m.Header.Type != syscall.RTM_NEWADDR {
			continue
		}
		i := slices.IndexFunc(interfaces, func(i net.Interface) bool { return i.Index == int(h.Index) })
		if ip := localAddress(&m); ip.IsGlobalUnicast() && i >= 0 && interfaces[i].Flags&net.FlagUp != 0 {
			out = append(out, Own{Prefix: netip.PrefixFrom(ip, int(h.Prefixlen)), Interface: interfaces[i].Name,
				Expires: h.Flags&syscall.IFA_F_PERMANENT == 0,
				Extra:   h.Flags&(syscall.IFA_F_SECONDARY|syscall.IFA_F_DEPRECATED) != 0}) // in IPv6: temporary
		}
	}
	for i, a := range out { // keepalived and kube-vip add an address without a network
		out[i].Extra = a.Extra || a.IsSingleIP() &&
			slices.ContainsFunc(out, func(o Own) bool { return !o.IsSingleIP() && o.Contains(a.Addr()) })
	}
	return out, err
}

// localAddress returns the near end, if the interface is point-to-point.
func localAddress(m *syscall.NetlinkMessage) (ip netip.Addr) {
	attributes, _ := syscall.ParseNetlinkRouteAttr(m) // without them, the address is left out
	for _, a := range attributes {
		if a.Attr.Type == syscall.IFA_LOCAL || a.Attr.Type == syscall.IFA_ADDRESS && !ip.IsValid() {
			ip, _ = netip.AddrFromSlice(a.Value)
		}
	}
	return ip
}

// bindsTo returns the address that a listener on host gets. It is invalid if host does not resolve.
func bindsTo(ctx context.Context, host string) netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, routeTime)
	defer cancel()
	ips, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // listening reports the error
	if len(ips) == 0 {
		return netip.Addr{}
	}
	return ips[max(0, slices.IndexFunc(ips, func(ip netip.Addr) bool { return ip.Unmap().Is4() }))].Unmap()
}

// CheckName returns an error if host leads to loopback, although it does not look so.
func CheckName(ctx context.Context, host string) error {
	if ip := bindsTo(ctx, host); ip.IsLoopback() && !IsLoopback(net.JoinHostPort(host, "0")) {
		return block.Errorf(block.Invalid,
			"the name %s leads to %s on its own machine, where no other reaches it: correct /etc/hosts there and restart the server, or give --address an IP address",
			host, ip)
	}
	return nil
}

// Doubt returns why others may not reach this machine at host, now or later, or nil.
func Doubt(ctx context.Context, host string) error {
	own, _ := OwnAddresses() // without them, nothing is known
	ip := bindsTo(ctx, host)
	if slices.ContainsFunc(own, func(a Own) bool { return a.Addr() == ip && a.Expires }) {
		return block.Errorf(block.Invalid,
			"the address %s is leased, and will expire unless it is renewed: make it static, or reserve it in DHCP, since a server that loses it is out until its restart", ip)
	}
	return CheckName(ctx, host)
}
