package server

import (
	"log/slog"
	"net"
	"path/filepath"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// TestStatusSpellsAUnixSocket checks that the address in `firn status` can be passed to --gateway.
func TestStatusSpellsAUnixSocket(t *testing.T) {
	parts := daemon.Stack{Log: slog.New(slog.DiscardHandler)}
	path := filepath.Join(t.TempDir(), "s")
	f := FrontendConfig{NBD: "unix:" + path, API: "127.0.0.1:0"}
	opened, err := f.listen(t.Context(), "", &parts, nil)
	if err != nil {
		t.Fatal(err)
	}
	if s := opened.started(block.ClusterID{}); s.NBD != "unix:"+path || s.AdvertisedNBD != s.NBD {
		t.Errorf("%+v", s)
	}
	if err := parts.Close(); err != nil {
		t.Error(err)
	}
}

// TestStartedNamesAddressesThatWork checks listeners on all addresses, to which nobody can connect as such.
func TestStartedNamesAddressesThatWork(t *testing.T) {
	all, err := net.Listen("tcp", "0.0.0.0:0")
	if err != nil {
		t.Fatal(err)
	}
	defer all.Close()
	_, port, _ := net.SplitHostPort(all.Addr().String())
	f := gatewayListeners{nbd: all, api: all, http: all, iscsi: iscsiListener{l: all}}
	s, want := f.started(block.ClusterID{}), "127.0.0.1:"+port
	if s.NBD != want || s.API != want || s.HTTP != want || s.ISCSI != want || !s.NBDEverywhere {
		t.Errorf("%+v, want %s", s, want)
	}
	f.cfg.AdvertiseNBD = "gw1:10809"
	if s := f.started(block.ClusterID{}); s.NBD != "gw1:10809" {
		t.Errorf("advertised: %+v", s)
	}
}
