// Package etcd runs the member of etcd that is embedded in `firn up`. On a single server it has no port, and is used
// by function calls. In a cluster it serves the other servers, over the listeners that it is given.
package etcd

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/vfs"
)

// Config describes a member.
type Config struct {
	// Dir is created if it is missing. Etcd's log goes to a file there.
	Dir string
	// QuotaBytes: 0 means etcdQuotaBytes.
	QuotaBytes int64
	// Log also gets etcd's fatal messages, after which it ends the process.
	Log *slog.Logger
	// Failed is called if etcd stops by itself.
	Failed func(error)
	// Peers is nil for an etcd without ports.
	Peers *Peers
	// token makes the id of a new cluster unique.
	token string
}

// Server is a running member.
type Server struct {
	etcd  *embed.Etcd
	dir   string
	file  *os.File // etcd's own log
	log   *slog.Logger
	store *meta.Etcd
	// ready is closed once etcd answers, and has space reserved.
	ready chan struct{}
	// end stops the goroutines of running.
	end     context.CancelFunc
	running sync.WaitGroup
	// stopPeers closes the peers' port, if there is one.
	stopPeers func()
	// doubt is nil until the member has been compared with the others.
	doubt atomic.Pointer[error]
	// detours lead to members that have moved, by their ids.
	detours map[uint64]detour
	// moved has the URLs of the detours, for other goroutines.
	moved sync.Map
	// ignored has the names last given to Ignore.
	ignored []string
	pulse   pulse
}

// Etcd's quota and compaction. A volume is one small key. The only periodic writes are lease
// keep-alives, which do not create revisions.
const (
	etcdQuotaBytes    = 1 << 30
	etcdCompactEvery  = "1000" // revisions
	etcdUnusedAddress = "127.0.0.1:2380"
)

// Exists reports whether dir may hold a member's data.
func Exists(dir string) bool { return !daemon.Missing(filepath.Join(dir, "member")) }

// Erase deletes the data of a member that does not run.
func Erase(dir string) error { return os.RemoveAll(filepath.Join(dir, "member")) }

// Open is like Start, but returns only once etcd answers.
func Open(ctx context.Context, cfg Config) (*Server, error) {
	e, err := Start(cfg)
	if err != nil {
		return nil, err
	}
	if err := e.Await(ctx); err != nil {
		e.Close()
		return nil, err
	}
	return e, nil
}

// Start starts the member in cfg.Dir, or creates one. The error has kind Corrupt if its files are damaged.
func Start(cfg Config) (*Server, error) {
	dir, disk := cfg.Dir, vfs.NewOS()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, block.Wrap(block.Unavailable, err, "embedded etcd")
	}
	database := filepath.Join(dir, "member", "snap", "db")
	if err := checkDatabase(database); err != nil {
		return nil, cfg.startError(err)
	}
	if why, err := os.ReadFile(cfg.fatalFile()); err == nil {
		return nil, cfg.startError(block.Errorf(block.Corrupt, "its last start ended with %.200q (to try again, remove %s)",
			why, cfg.fatalFile()))
	}
	if !Exists(dir) {
		if err := checkRoom(disk, dir); err != nil {
			return nil, err
		}
	}
	if _, err := disk.OverwritesInPlace(dir, true); err != nil {
		cfg.Log.Warn("cannot reserve room for the embedded etcd: if the file system fills up, this process may end",
			"folder", dir, "err", err)
	}
	if err := freeUpSpace(disk, dir); err != nil {
		return nil, block.Wrap(block.Unavailable, err, "embedded etcd")
	}
	if err := correctDatabase(database, cfg.Log); err != nil {
		return nil, cfg.startError(err)
	}
	file, err := os.OpenFile(filepath.Join(dir, "etcd.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, block.Wrap(block.Unavailable, err, "embedded etcd")
	}
	etcd, err := start(cfg.embedded(file))
	if err != nil {
		file.Close()
		return nil, cfg.startError(err)
	}
	life, end := context.WithCancel(context.Background())
	e := &Server{etcd: etcd, dir: dir, file: file, log: cfg.Log, ready: make(chan struct{}), end: end,
		stopPeers: func() {}}
	e.store = e.Connect()
	if cfg.Peers != nil {
		if err := e.serve(life, cfg.Peers); err != nil {
			e.Close()
			return nil, block.Wrap(block.Unavailable, err, "ports of the embedded etcd")
		}
	}
	e.running.Go(func() {
		select {
		case <-etcd.Server.ReadyNotify():
			room := &etcdSpaceGuard{etcd: e, dir: dir, disk: disk}
			room.poll(life, true) // reserve space at once: `firn up` writes to etcd while it starts
			close(e.ready)
			room.keep(life)
		case <-life.Done():
		}
	})
	e.running.Go(func() {
		select {
		case <-etcd.Server.StoppingNotify():
			end()
			cfg.Failed(e.stoppedError())
		case <-life.Done():
		}
	})
	return e, nil
}

func (c Config) embedded(file *os.File) *embed.Config {
	unused := []url.URL{{Scheme: "http", Host: etcdUnusedAddress}} // a member needs addresses, even without ports
	cfg := embed.NewConfig()
	cfg.Name, cfg.Dir = "firn", c.Dir
	cfg.ListenPeerUrls, cfg.ListenClientUrls = nil, nil
	cfg.AdvertisePeerUrls, cfg.AdvertiseClientUrls = unused, unused
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	cfg.InitialClusterToken = cmp.Or(c.token, cfg.InitialClusterToken)
	cfg.QuotaBackendBytes = cmp.Or(c.QuotaBytes, etcdQuotaBytes)
	cfg.AutoCompactionMode, cfg.AutoCompactionRetention = embed.CompactorModeRevision, etcdCompactEvery
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(etcdLog(file, lastWords{c.Log, c.fatalFile(), time.Now()}))
	if c.Peers != nil {
		c.Peers.configure(cfg)
	}
	return cfg
}

// Await waits until the member answers, for which it needs a majority.
func (e *Server) Await(ctx context.Context) error {
	select {
	case <-e.ready:
		return nil
	case <-e.etcd.Server.StoppingNotify():
		return e.stoppedError()
	case <-ctx.Done():
		return block.Wrap(block.Unavailable, ctx.Err(), "embedded etcd in %s (its log is etcd.log there)", e.dir)
	}
}

func (e *Server) stoppedError() error {
	return block.Errorf(block.Unavailable, "the embedded etcd in %s stopped: its log, etcd.log there, says why", e.dir)
}

// Connect returns a store that calls the member's functions. Close it before the member.
func (e *Server) Connect() *meta.Etcd {
	return meta.WrapEtcd(v3client.New(e.etcd.Server), "this process")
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
func (e *Server) Close() {
	e.end()
	e.running.Wait()
	if err := e.store.Close(); err != nil {
		e.log.Warn("cannot close the client of the embedded etcd", "err", err)
	}
	stopDetours(e.detours)
	e.etcd.Close() // a leader first hands over, for which it needs its peers
	e.stopPeers()
	e.file.Close()
}

// maxRepeats is how often etcd's log takes the same message in an hour.
const maxRepeats = 20

// etcdLog returns a logger that writes to a file. Fatal messages, after which etcd ends the process, also go
// to the process's own log.
func etcdLog(file *os.File, last lastWords) *zap.Logger {
	format := zap.NewProductionEncoderConfig()
	format.EncodeTime = zapcore.ISO8601TimeEncoder
	plain := zapcore.EncoderConfig{MessageKey: "what", SkipLineEnding: true}
	return zap.New(zapcore.NewTee(
		// While a member is down, the others repeat their warnings several times a second.
		zapcore.NewSamplerWithOptions(zapcore.NewCore(zapcore.NewJSONEncoder(format), file, zap.WarnLevel),
			time.Hour, maxRepeats, 0),
		zapcore.NewCore(zapcore.NewConsoleEncoder(plain), last, zap.DPanicLevel),
	), zap.AddCaller(), zap.ErrorOutput(zapcore.AddSync(io.Discard)), zap.WithPanicHook(last), zap.WithFatalHook(last))
}

// lastWords logs what the embedded etcd says before it ends the process.
type lastWords struct {
	log *slog.Logger
	// note, unless it is empty, is a file that gets the message if etcd fails within fatalTime of its start.
	note    string
	started time.Time
}

const fatalTime = time.Minute

// fatalFile keeps a member that cannot start from ending its server again and again: the next start finds it damaged.
// A single server has none, since it cannot run without its etcd.
func (c Config) fatalFile() string {
	if c.Peers == nil {
		return ""
	}
	return filepath.Join(c.Dir, "member", "fatal")
}

func (l lastWords) Write(text []byte) (int, error) {
	if bytes.HasPrefix(text, []byte(notAMember)) {
		return len(text), nil
	}
	if l.note != "" && time.Since(l.started) < fatalTime && !bytes.Contains(text, []byte(syscall.ENOSPC.Error())) {
		_ = os.WriteFile(l.note, text, 0o600) // without it, the next start ends in the same way
	}
	l.log.Error("the embedded etcd cannot go on, and ends this process; if its file system is full, make room there; if its files are damaged, move its folder away and start again: the volumes come back from the disks",
		"err", string(text))
	return len(text), nil
}

func (lastWords) Sync() error { return nil }

// OnWrite ends the process after etcd's fatal message is logged, without printing a stack trace.
func (lastWords) OnWrite(e *zapcore.CheckedEntry, _ []zapcore.Field) {
	if e.Message == notAMember {
		panic(notAMember)
	}
	os.Exit(api.ExitCode(block.Unavailable))
}

// notAMember is etcd's panic if it is asked for its status just after it was removed from its cluster.
const notAMember = "failed to find local ID in cluster members"

// whileMember runs a request, and turns that panic into an error: the rest of the server must go on.
func whileMember(request func() error) (err error) {
	defer func() {
		if why := recover(); why == notAMember {
			err = block.Errorf(block.Unavailable, "this member of etcd was removed")
		} else if why != nil {
			panic(why)
		}
	}()
	return request()
}
