package doctor

import (
	"context"
	"fmt"
	"sync"

	"firn.io/firn/api"
	"firn.io/firn/internal/netprobe"
)

// findServers notes the servers for checkNetwork. It is a step of its own, since either may take most of checkTime.
func findServers(ctx context.Context, p *checkSubject) []Finding {
	if len(p.peers) == 0 { // no gateway has answered
		return nil
	}
	c, err := p.Connect("")
	if err != nil {
		return nil
	}
	defer c.Close()
	list, _ := c.Servers.ListServers(ctx, &api.ListServersRequest{}) // separate nodes and gateways have none
	p.servers = list.GetServers()
	return nil
}

// checkNetwork tests the way from this machine to each server. The servers test all their pairs themselves, and
// checkGateway shows what they find.
func checkNetwork(ctx context.Context, p *checkSubject) []Finding {
	if len(p.servers) < 2 {
		return nil
	}
	out := make([]Finding, len(p.servers))
	var tests sync.WaitGroup
	for i, s := range p.servers {
		tests.Go(func() {
			r := netprobe.Confirm(ctx, s.Address)
			out[i] = Finding{State: OK, What: fmt.Sprintf("from this machine to %s at %s, %s", s.Name, s.Address, r)}
			if r.Fault != "" {
				out[i].State, out[i].Remedy = Warn, r.Fault.Remedy()
			}
			if r.Fault == netprobe.LargePackets {
				out[i].State = Fail
			}
		})
	}
	tests.Wait()
	return out
}
