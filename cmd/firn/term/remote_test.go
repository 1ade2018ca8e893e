package term

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
)

// TestEveryAddressIsChecked: a good address in --api does not let a bad one pass, and nothing is dialed.
func TestEveryAddressIsChecked(t *testing.T) {
	t.Parallel()
	for addr, want := range map[string]string{
		" , ":                     "--api is empty",
		"127.0.0.1:1,7400":        "write it as HOST:PORT",
		"127.0.0.1:1,192.0.2.1:1": "192.0.2.1:1 is reachable from other machines",
	} {
		r := &Remote{Console: &Console{}, addr: addr}
		if _, err := r.Client(); !errors.Is(err, block.Invalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", addr, err)
		}
	}
}

func TestSharedClientReportsInvalidFlags(t *testing.T) {
	t.Parallel()
	r := &Remote{Console: &Console{}, addr: "7400"}
	defer r.Close()
	if _, err := r.API().Volume(t.Context(), "v"); !errors.Is(err, block.Invalid) {
		t.Error(err)
	}
	if shared := r.API(); r.API() != shared || r.At("127.0.0.1:1").API() == shared {
		t.Error("a command has one client, and another address has its own")
	}
}
