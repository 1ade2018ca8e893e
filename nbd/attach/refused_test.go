package attach

import (
	"context"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
)

// byToken takes a client's token for its role.
type byToken struct{ *contested }

func (e byToken) Info(ctx context.Context, name string) (nbd.Info, error) {
	client, _ := nbd.ClientOf(ctx)
	info, err := e.contested.Info(ctx, name)
	info.ReadOnly, info.Restricted = client.Token != "use", client.Token == "read"
	if client.Token == "none" {
		err = block.Errorf(block.Denied, "it was revoked")
	}
	return info, err
}

func TestSaysWhyItIsRefused(t *testing.T) {
	t.Parallel()
	volume := &contested{one: one{blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})}}
	addr, _ := startServerOf(t, byToken{volume}, nbd.Options{})
	token := "use"
	d, err := patient(t.Context(), Config{Export: "v", Gateways: []string{addr}, Kernel: &driver{dead: make(chan int)},
		Index: -1, Host: "host-a", Token: func() string { return token }})
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	for role, want := range map[string]string{"read": "only read v", "none": "it was revoked"} {
		token = role
		if _, _, err := d.dialAny(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", role, err)
		}
	}
	token = "use of a volume that was made read-only"
	fd, _, err := d.dialAny(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	shut(fd)
}
