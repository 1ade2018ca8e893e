package member

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

func hostName() string {
	name, _ := os.Hostname()
	return name
}

// localBridge matches the interfaces that lead only to containers and guests of this machine.
var localBridge = regexp.MustCompile(`^(docker|virbr|lx[cd]br|incusbr|podman|cni|br-[0-9a-f]{12})`)

// ownNetworks returns this machine's addresses, each with the length of its network.
func ownNetworks(bridges bool) (out []netip.Prefix) {
	all, _ := net.Interfaces() // without any, the caller asks for --address
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 || !bridges && localBridge.MatchString(i.Name) {
			continue
		}
		addrs, _ := i.Addrs()
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().IsGlobalUnicast() {
				out = append(out, p)
			}
		}
	}
	return out
}

// CheckAddress refuses a value of --address that is neither an address nor a network.
func CheckAddress(text string) error {
	if _, err := netip.ParsePrefix(text); err == nil || text == "" {
		return nil
	}
	_, err := enroll.ParseAddress(text)
	return err
}

// chooseAddress returns the address of a server. Without a flag, that is the one by which it reaches toward, or else
// its only one.
func chooseAddress(ctx context.Context, flag string, toward enroll.Address) (enroll.Address, error) {
	network, err := netip.ParsePrefix(flag)
	if err != nil && flag != "" {
		return enroll.ParseAddress(flag)
	}
	if flag == "" && toward != "" {
		if ip := address.Route(ctx, string(toward)); ip.IsValid() {
			return enroll.ParseAddress(ip.String())
		}
		return "", block.Errorf(block.Unavailable,
			"this machine has no route to %s, or cannot resolve that name: connect it to that network", toward)
	}
	own := slices.DeleteFunc(ownNetworks(flag != ""),
		func(p netip.Prefix) bool { return flag != "" && !network.Contains(p.Addr()) })
	has4 := slices.ContainsFunc(own, func(p netip.Prefix) bool { return p.Addr().Is4() })
	var found []string
	for _, p := range own {
		if p.Addr().Is4() == has4 {
			found = append(found, p.Addr().String())
		}
	}
	switch len(found) {
	case 0:
		return "", block.Errorf(block.Invalid,
			"this machine has no address in %s: connect it, or give --address one that `ip address` lists",
			cmp.Or(flag, "any network"))
	case 1:
		return enroll.ParseAddress(found[0])
	}
	return "", block.Errorf(block.Invalid,
		"this machine has several addresses (%s): say with --address at which one the other servers reach it",
		strings.Join(found, ", "))
}

// currentAddress returns the address of a member that starts. If the machine has lost its former one, it takes
// another in the same network. It never changes to another network by itself, whose interface may just be up sooner.
func currentAddress(ctx context.Context, flag string, former enroll.Address) (enroll.Address, error) {
	if flag != "" {
		return chooseAddress(ctx, flag, "")
	}
	was, err := netip.ParseAddrPort(string(former))
	own := ownNetworks(true)
	if err != nil || slices.ContainsFunc(own, func(p netip.Prefix) bool { return p.Addr() == was.Addr() }) {
		return former, nil
	}
	if i := slices.IndexFunc(own, func(p netip.Prefix) bool { return p.Contains(was.Addr()) }); i >= 0 {
		return enroll.ParseAddress(netip.AddrPortFrom(own[i].Addr(), was.Port()).String())
	}
	return former, nil // listening there says what is wrong
}
