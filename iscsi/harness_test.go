package iscsi_test

import (
	"context"
	"net"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/scsi"
)

const targetName = iscsi.NamePrefix + "vol"

// serve starts a server with one target over a memory device and returns its address.
func serve(t testing.TB, dev block.Device, access iscsi.Access) (addr string, s *iscsi.Server) {
	t.Helper()
	return serveUnit(t, unit(t, dev), access, iscsi.Options{})
}

func unit(t testing.TB, dev block.Device) *scsi.Unit {
	t.Helper()
	u, err := scsi.NewUnit(t.Context(), scsi.Config{Device: dev, Revision: "0"})
	if err != nil {
		t.Fatal(err)
	}
	return u
}

func serveUnit(t testing.TB, u *scsi.Unit, access iscsi.Access, opt iscsi.Options) (addr string, s *iscsi.Server) {
	t.Helper()
	s = iscsi.NewServer(&iscsi.Fixed{Targets: []iscsi.Target{{Name: targetName,
		LUNs: []iscsi.LUN{{Number: 0, Unit: u}}}}, Account: access}, opt)
	u.Abort = func(by *scsi.Nexus, match func(*scsi.Nexus) bool) { s.AbortTasks(u, by, match) }
	return serveTargets(t, s), s
}

// serveTargets runs a server until the test ends and returns its address.
func serveTargets(t testing.TB, s *iscsi.Server) (addr string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	over := make(chan error, 1)
	go func() { over <- s.Serve(l) }()
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		if err := s.Shutdown(ctx); err != nil {
			t.Error(err)
		}
		<-over
	})
	return l.Addr().String()
}

func device(bytes int64, blockBytes int) *blocktest.Device {
	return blocktest.New(blocktest.Options{Bytes: bytes, Name: "vol", ID: block.VolumeID(block.NewUUID()),
		LogicalBlockBytes: blockBytes})
}
