package server

import (
	"context"
	"io"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"sync"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// embeddedEtcd is the etcd of `firn up`: one member in this process, used only by function calls.
// It has no port, so nobody else can reach it, and it cannot fail to start because a port is taken.
type embeddedEtcd struct {
	etcd  *embed.Etcd
	file  *os.File // etcd's own log
	log   *slog.Logger
	store *meta.Etcd
	// stop ends two goroutines and waits for them: one reserves disk space, and the other watches for etcd to stop.
	stop func()
}

// Etcd's quota and compaction. A volume is one small key. The only periodic writes are lease
// keep-alives, which do not create revisions.
const (
	etcdQuotaBytes    = 1 << 30
	etcdCompactEvery  = "1000" // revisions
	etcdUnusedAddress = "http://127.0.0.1:2380"
)

// startEtcd opens the etcd in dir, and creates it if it is missing. It returns once etcd answers. Etcd's log
// goes to a file in dir. Fatal messages, after which etcd ends the process, also go to log. If etcd stops by
// itself later, failed is called.
func startEtcd(ctx context.Context, dir string, quotaBytes int64, log *slog.Logger,
	failed func(error)) (*embeddedEtcd, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, block.Wrap(block.Unavailable, err, "embedded etcd")
	}
	if err := checkDatabase(filepath.Join(dir, "member", "snap", "db")); err != nil {
		return nil, damagedEtcd(dir, err)
	}
	disk := vfs.NewOS()
	if _, err := disk.OverwritesInPlace(dir, true); err != nil {
		log.Warn("cannot reserve room for the embedded etcd: if the file system fills up, this process may end",
			"folder", dir, "err", err)
	}
	if err := freeUpSpace(disk, dir); err != nil {
		return nil, block.Wrap(block.Unavailable, err, "embedded etcd")
	}
	file, err := os.OpenFile(filepath.Join(dir, "etcd.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, block.Wrap(block.Unavailable, err, "embedded etcd")
	}
	// A member must have addresses, even if it listens on none.
	address, err := url.Parse(etcdUnusedAddress)
	if err != nil {
		return nil, block.Wrap(block.Internal, err, "embedded etcd")
	}
	cfg := embed.NewConfig()
	cfg.Name = "firn"
	cfg.Dir = dir
	cfg.ListenPeerUrls, cfg.ListenClientUrls = nil, nil
	cfg.AdvertisePeerUrls, cfg.AdvertiseClientUrls = []url.URL{*address}, []url.URL{*address}
	cfg.InitialCluster = cfg.Name + "=" + etcdUnusedAddress
	cfg.QuotaBackendBytes = quotaBytes
	cfg.AutoCompactionMode, cfg.AutoCompactionRetention = embed.CompactorModeRevision, etcdCompactEvery
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(etcdLog(file, log))
	etcd, err := start(cfg)
	if err != nil {
		file.Close()
		return nil, damagedEtcd(dir, err)
	}
	select {
	case <-etcd.Server.ReadyNotify():
		e := &embeddedEtcd{etcd: etcd, file: file, log: log,
			store: meta.WrapEtcd(v3client.New(etcd.Server), "this process")}
		life, end := context.WithCancel(context.Background())
		var beside sync.WaitGroup
		room := &etcdSpaceGuard{etcd: e, dir: dir, disk: disk}
		room.poll(ctx) // reserve space at once: `firn up` writes to etcd while it starts
		beside.Go(func() { room.keep(life) })
		beside.Go(func() {
			select {
			case err := <-etcd.Err():
				failed(block.Wrap(block.Unavailable, err, "embedded etcd in %s (its log is etcd.log there)", dir))
			case <-etcd.Server.StopNotify():
				failed(block.Errorf(block.Unavailable,
					"the embedded etcd in %s stopped: its log, etcd.log there, says why", dir))
			case <-life.Done():
			}
		})
		e.stop = func() { end(); beside.Wait() }
		return e, nil
	case err = <-etcd.Err():
	case <-etcd.Server.StopNotify():
		err = block.Errorf(block.Unavailable, "it stopped")
	case <-ctx.Done():
		err = ctx.Err()
	}
	etcd.Close()
	file.Close()
	return nil, block.Wrap(block.Unavailable, err, "embedded etcd in %s (its log is etcd.log there)", dir)
}

// start starts an etcd. It turns a panic into an error, since etcd panics if its files are damaged.
func start(cfg *embed.Config) (etcd *embed.Etcd, err error) {
	defer func() {
		if why := recover(); why != nil {
			err = block.Errorf(block.Corrupt, "%v", why)
		}
	}()
	return embed.StartEtcd(cfg)
}

// Close stops etcd after its last write is on disk.
func (e *embeddedEtcd) Close() {
	e.stop()
	if err := e.store.Close(); err != nil {
		e.log.Warn("cannot close the client of the embedded etcd", "err", err)
	}
	e.etcd.Close()
	e.file.Close()
}

// etcdLog returns a logger that writes to a file. Fatal messages, after which etcd ends the process, also go
// to the process's own log.
func etcdLog(file *os.File, log *slog.Logger) *zap.Logger {
	last := lastWords{log}
	format := zap.NewProductionEncoderConfig()
	format.EncodeTime = zapcore.ISO8601TimeEncoder
	plain := zapcore.EncoderConfig{MessageKey: "what", SkipLineEnding: true}
	return zap.New(zapcore.NewTee(
		zapcore.NewCore(zapcore.NewJSONEncoder(format), file, zap.WarnLevel),
		zapcore.NewCore(zapcore.NewConsoleEncoder(plain), last, zap.DPanicLevel),
	), zap.AddCaller(), zap.ErrorOutput(zapcore.AddSync(io.Discard)), zap.WithPanicHook(last), zap.WithFatalHook(last))
}

// lastWords logs what the embedded etcd says before it ends the process.
type lastWords struct{ log *slog.Logger }

func (l lastWords) Write(text []byte) (int, error) {
	l.log.Error("the embedded etcd cannot go on, and ends this process; if its file system is full, make room there; if its files are damaged, move its folder away and start again: the volumes come back from the disks",
		"err", string(text))
	return len(text), nil
}

func (lastWords) Sync() error { return nil }

// OnWrite ends the process after etcd's fatal message is logged, without printing a stack trace.
func (lastWords) OnWrite(*zapcore.CheckedEntry, []zapcore.Field) {
	os.Exit(api.ExitCode(block.Unavailable))
}
