package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/ring"
)

// DiskIO switches off ways to read and write disks that are used wherever they are available.
type DiskIO struct {
	// NoRing makes workers read, each with a system call, instead of io_uring.
	NoRing bool
	// NoFUA makes each write of the log end with a flush of the device's cache.
	NoFUA bool
}

func (c DiskIO) openRings() (*ring.Pool, error) {
	if c.NoRing {
		return nil, errors.New("--no-io-uring is set")
	}
	return ring.Open()
}

// CheckRing returns why a node in this process would not read through io_uring, or nil if it would.
func (c DiskIO) CheckRing() error {
	rings, err := c.openRings()
	if err == nil {
		rings.Close()
	}
	return err
}

var ringReads = daemon.Describe("disk_ring_reads_total",
	"Reads that io_uring has done. A node that cannot use it lacks this metric.", "node")

// startRings returns a node's Config.Ring, which may be nil.
func startRings(cfg storageConfig, log *slog.Logger, parts *daemon.Stack) ring.Reader {
	rings, err := cfg.diskIO.openRings()
	if err != nil {
		log.Info("disks are read by workers, without io_uring", "err", err)
		return nil
	}
	parts.Push(fmt.Sprintf("node %d's rings", cfg.id), func(context.Context) error { rings.Close(); return nil })
	cfg.metrics.MustRegister(daemon.Collector(
		func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
			emit(ringReads, prometheus.CounterValue, float64(rings.Filled()), strconv.Itoa(int(cfg.id)))
		}))
	return rings
}
