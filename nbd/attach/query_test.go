package attach

import (
	"context"
	"crypto/tls"
	"errors"
	"testing"
	"time"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
)

// A machine that wakes from a pause finds its last query timed out, and the last answer long past.
func TestStaysWithServerThatAnswersAgain(t *testing.T) {
	t.Parallel()
	r := newSurveyRig(t, 0)
	other, _ := serve(t, r.volume)
	d := r.add("v", "")
	d.cfg.Gateways, d.answered = []string{r.addr, other}, d.cfg.Clock.Now().Add(-2*stuckTime)
	if d.check(t.Context(), finding{server: r.addr, err: context.DeadlineExceeded}); d.next != "" {
		t.Errorf("the device leaves for %s", d.next)
	}
}

// The handshake lasts until a later query to a silent server has timed out.
func TestSlowTLSHandshakeIsNoSilence(t *testing.T) {
	t.Parallel()
	pair, pool := certificate(t)
	addr, _ := serveWith(t, blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20}),
		nbd.Options{TLS: &tls.Config{Certificates: []tls.Certificate{pair}}, HandshakeTimeout: time.Hour})
	silent, shut := openGate(t, addr)
	shut()
	var d *Device
	slow := func(tls.ConnectionState) error {
		if _, err := d.info(t.Context(), silent); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the silent server: %v", err)
		}
		return nil
	}
	d, err := newDevice(Config{Export: "v", Gateways: []string{addr}, Kernel: &driver{},
		TLS: &tls.Config{RootCAs: pool, VerifyConnection: slow}})
	if err != nil {
		t.Fatal(err)
	}
	for range 10 { // a busy machine may miss the other limits
		if _, err = d.info(t.Context(), addr); err == nil {
			return
		}
	}
	t.Error(err)
}
