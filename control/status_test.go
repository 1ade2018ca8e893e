package control

import (
	"strings"
	"testing"

	"firn.io/firn/api"
)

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
