package health

import (
	"net/netip"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/gateway/targets"
)

// TestClientProblems checks that there is a warning before a limit is reached, and one warning for
// machines that share an initiator name, however many targets they use.
func TestClientProblems(t *testing.T) {
	t.Parallel()
	host := netip.MustParseAddr("192.0.2.1")
	rivals := func(initiator string, names ...string) (all []targets.Rivals) {
		for _, target := range names {
			all = append(all, targets.Rivals{Initiator: initiator, Target: target, Hosts: []netip.Addr{host},
				Logins: 5})
		}
		return all
	}
	for name, c := range map[string]struct {
		nbd   Connections
		iscsi targets.Initiators
		want  []string
	}{
		"without iSCSI": {nbd: Connections{Max: 128}},
		"room": {nbd: Connections{Used: 115, Max: 128},
			iscsi: targets.Initiators{Sessions: 921, MaxSessions: 1024}},
		"little room": {nbd: Connections{Used: 116, Max: 128},
			iscsi: targets.Initiators{Sessions: 922, MaxSessions: 1024},
			want: []string{"gw has 116 NBD connections to volumes, of 128",
				"gw has 922 iSCSI sessions of at most 1024"}},
		"rivals": {iscsi: targets.Initiators{Rivals: append(rivals("iqn.a", "t1", "t2", "t3"),
			rivals("iqn.b", "t1")...)},
			want: []string{"name iqn.a: they end each other's sessions with target t1 and 2 more at gateway gw",
				"name iqn.b: they end each other's sessions with target t1 at gateway gw"}},
	} {
		got := clientProblems("gw", c.nbd, c.iscsi)
		for i, p := range got {
			if len(got) != len(c.want) || !strings.Contains(p.What, c.want[i]) || p.Remedy == "" ||
				p.Severity != api.SeverityWarning {
				t.Errorf("%s: %v", name, p)
			}
		}
		if len(got) != len(c.want) {
			t.Errorf("%s: %d problems, want %d", name, len(got), len(c.want))
		}
	}
}

// TestGatewayProblems checks that gateways that cannot reach each other are reported, and one that is
// not registered.
func TestGatewayProblems(t *testing.T) {
	t.Parallel()
	apart := []*api.Gateway{{Id: "gw1", ApiAddr: "10.0.0.1:7400"}, {Id: "gw2", ApiAddr: "10.0.0.2:7400"}}
	if p := gatewayProblems("gw2", apart); len(p) != 0 {
		t.Errorf("%v", p)
	}
	p := gatewayProblems("gw1", append(apart, &api.Gateway{Id: "gw3", ApiAddr: "10.0.0.1:7400"}))
	if len(p) != 1 || !strings.Contains(p[0].What, "gw1 and gw3") {
		t.Errorf("%v", p)
	}
	if p := gatewayProblems("gw4", apart); len(p) != 1 || p[0].Severity != api.SeverityError ||
		!strings.Contains(p[0].What, "gw4 has no lease") {
		t.Errorf("%v", p)
	}
}
