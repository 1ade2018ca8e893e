package nbd_test

import (
	"errors"
	"io"
	"net"
	"slices"
	"testing"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

// TestClientOfAnOldServer checks that the client uses EXPORT_NAME if the server supports nothing
// else.
func TestClientOfAnOldServer(t *testing.T) {
	t.Parallel()
	ours, theirs := net.Pipe()
	var asked []wire.Option
	ended := make(chan error, 1)
	go func() {
		defer theirs.Close()
		ended <- func() error {
			flags := make([]byte, wire.ClientFlagsLen)
			_, err := theirs.Write(wire.AppendGreeting(nil, wire.FixedNewstyle))
			if _, readErr := io.ReadFull(theirs, flags); err != nil || readErr != nil {
				return errors.Join(err, readErr)
			}
			for {
				head := make([]byte, wire.OptionHeaderLen)
				if _, err := io.ReadFull(theirs, head); err != nil {
					return err
				}
				o, n, err := wire.ParseOptionHeader(head)
				if err != nil {
					return err
				}
				asked = append(asked, o)
				if _, err := io.CopyN(io.Discard, theirs, int64(n)); err != nil {
					return err
				}
				if o == wire.OptExportName {
					_, err := theirs.Write(wire.AppendExportName(nil, 1<<20, wire.HasFlags, true))
					return err
				}
				if _, err := theirs.Write(wire.AppendOptReply(nil, o, wire.RepErrUnsup, nil)); err != nil {
					return err
				}
			}
		}()
	}()
	c, err := client.Connect(t.Context(), ours, client.Options{Export: "vol"})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Abort()
	if err := <-ended; err != nil {
		t.Error(err)
	}
	if c.Export().Bytes != 1<<20 || !slices.Equal(asked,
		[]wire.Option{wire.OptStructuredReply, wire.OptGo, wire.OptExportName}) {
		t.Errorf("entered %+v by %v", c.Export(), asked)
	}
}
