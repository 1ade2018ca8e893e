package client_test

import (
	"errors"
	"testing"

	"firn.io/firn/client"
	"firn.io/firn/internal/authz"
)

// TestTokenNeedsTLSOrLoopback makes no call, and so connects nowhere.
func TestTokenNeedsTLSOrLoopback(t *testing.T) {
	token := authz.NewToken()
	c, err := client.New(client.Config{Token: token + "\n"})
	if err != nil || c.Token() != token {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.At("192.0.2.1:7400"); !errors.Is(err, client.ErrInvalid) {
		t.Error(err)
	}
}
