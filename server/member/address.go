package member

import (
	"cmp"
	"context"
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

// ownNetworks returns this machine's addresses.
func ownNetworks(bridges bool) []address.Own {
	all, _ := address.OwnAddresses() // without any, the caller asks for --address
	return slices.DeleteFunc(all, func(a address.Own) bool { return !bridges && localBridge.MatchString(a.Interface) })
}

// lasting returns ip, or else an address in its network if ip is gone or likely to go.
func lasting(own []address.Own, ip netip.Addr) netip.Addr {
	own = slices.DeleteFunc(slices.Clone(own), func(a address.Own) bool { return a.Extra || !a.Contains(ip) })
	if len(own) == 0 || holds(own, ip) {
		return ip
	}
	return own[0].Addr()
}

func holds(own []address.Own, ip netip.Addr) bool {
	return slices.ContainsFunc(own, func(a address.Own) bool { return a.Addr() == ip })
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
// its only one. Floating and temporary addresses count only if there is no other.
func chooseAddress(ctx context.Context, flag string, toward enroll.Address) (enroll.Address, error) {
	network, err := netip.ParsePrefix(flag)
	if err != nil && flag != "" {
		return enroll.ParseAddress(flag)
	}
	if flag == "" && toward != "" {
		if ip := address.Route(ctx, string(toward)); ip.IsValid() {
			return enroll.ParseAddress(lasting(ownNetworks(true), ip).String())
		}
		return "", block.Errorf(block.Unavailable,
			"this machine has no route to %s, or cannot resolve that name: connect it to that network", toward)
	}
	own := slices.DeleteFunc(ownNetworks(flag != ""),
		func(p address.Own) bool { return flag != "" && !network.Contains(p.Addr()) })
	has4 := slices.ContainsFunc(own, func(p address.Own) bool { return p.Addr().Is4() })
	var found []string
	for _, p := range own {
		if p.Addr().Is4() == has4 && lasting(own, p.Addr()) == p.Addr() {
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
	was, err := netip.ParseAddrPort(string(former))
	network, _ := netip.ParsePrefix(flag) // otherwise it contains nothing
	switch own := ownNetworks(true); {
	case holds(own, was.Addr()) && (flag == "" || network.Contains(was.Addr())):
		return former, nil
	case flag != "":
		return chooseAddress(ctx, flag, "")
	case err != nil:
		return former, nil
	default: // if there is no other, listening says what is wrong
		return enroll.ParseAddress(netip.AddrPortFrom(lasting(own, was.Addr()), was.Port()).String())
	}
}
