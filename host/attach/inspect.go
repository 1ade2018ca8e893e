package attach

import (
	"bytes"
	"context"
	"time"

	"firn.io/firn/host/locate"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

const (
	// headTime is how long ReadHead waits for one gateway, and headGateways how many it tries.
	headTime     = 5 * time.Second
	headGateways = 3
)

// IsLUKS reports whether a volume that begins with head is encrypted.
func IsLUKS(head []byte) bool { return bytes.HasPrefix(head, []byte(luksMagic)) }

// ReadHead returns the first BlankBytes of a snapshot, without a device. cluster may be nil.
func (o MachineOptions) ReadHead(ctx context.Context, cluster locate.Cluster, snapshot string) ([]byte, error) {
	options := o.device()
	options.Exclusive = false
	cfg, err := options.config(snapshot)
	if err != nil {
		return nil, err
	}
	if o.TLS == (certs.Files{}) {
		cfg.Directory = cluster
	}
	err = block.Errorf(block.Invalid, "no gateway is known: give --gateway")
	all := cfg.Servers()
	for _, addr := range all[:min(len(all), headGateways)] {
		var head []byte
		if head, err = readHead(ctx, addr, client.Options{Export: snapshot, TLS: cfg.TLSOf(addr)}); err == nil {
			return head, nil
		}
	}
	return nil, err
}

func readHead(ctx context.Context, addr string, o client.Options) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, headTime)
	defer cancel()
	c, err := client.Dial(ctx, addr, o)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { c.Abort() })()
	defer c.Close()
	head := make([]byte, min(BlankBytes, c.Export().Bytes))
	return head, c.Do(ctx, &client.Call{Command: wire.CmdRead, Data: head})
}
