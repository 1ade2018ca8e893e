package server

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/audit"
	"firn.io/firn/internal/daemon"
)

// openAudit sets p.audit. Without a file, entries count as messages of the level info, which keeps them off the
// terminal of a plain `firn up`. The journal gets them at any level.
func (p *Process) openAudit(ctx context.Context, server string, parts *daemon.Stack) (err error) {
	cfg := audit.Config{Log: p.Log, Server: server, Stream: io.Discard}
	if p.AuditFile != "-" {
		cfg.File = p.AuditFile
	}
	if p.Stderr != nil && (p.AuditFile == "-" || p.Log.Enabled(ctx, slog.LevelInfo) || logsToJournal()) {
		cfg.Stream = p.Stderr
	}
	if p.audit, err = audit.Open(cfg); err == nil {
		parts.Push("audit log", p.audit.Close)
	}
	return err
}

// shareAudit makes the audit log known to the cluster, and to the metrics.
func (p *Process) shareAudit(store meta.Store, server string, metrics *prometheus.Registry, parts *daemon.Stack) {
	parts.Push("audit log in etcd", p.audit.Share(store, server))
	metrics.MustRegister(p.audit.Metrics())
}

// logsToJournal reports whether systemd has connected standard error to the journal.
func logsToJournal() bool {
	var s syscall.Stat_t
	return syscall.Fstat(syscall.Stderr, &s) == nil && os.Getenv("JOURNAL_STREAM") == fmt.Sprintf("%d:%d", s.Dev, s.Ino)
}
