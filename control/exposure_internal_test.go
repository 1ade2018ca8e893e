package control

import (
	"crypto/tls"
	"encoding/pem"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/control/health"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/certs"
)

// TestExposures checks that both are named, and that neither makes the cluster unhealthy.
func TestExposures(t *testing.T) {
	t.Parallel()
	web := httptest.NewTLSServer(nil) // for its certificate
	web.Close()
	files := certs.Files{CA: filepath.Join(t.TempDir(), "ca.pem")}
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw})
	if err := os.WriteFile(files.CA, text, 0o600); err != nil {
		t.Fatal(err)
	}
	authority, err := files.Open("test", tls.VersionTLS12)
	if err != nil {
		t.Fatal(err)
	}
	exposures := func(c *Certificates) []*api.Problem {
		return health.CheckGateway((&Server{id: "g", expire: c}).self(health.Connections{}, targets.Initiators{}))
	}
	if got := exposures(&Certificates{GRPC: authority}); len(got) > 0 {
		t.Errorf("nothing is exposed: %v", got)
	}
	got := exposures(&Certificates{GRPC: authority, NBD: authority, PlainEtcd: []string{"db1:2379"}})
	if len(got) != 2 || !strings.Contains(got[0].What, "--nbd-tls-ca") || !strings.Contains(got[1].What, "db1:2379") ||
		!api.Healthy(got) {
		t.Errorf("%v", got)
	}
}
