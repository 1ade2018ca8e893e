package term

import (
	"log/slog"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// StartLog returns the log of this process, on standard error. Libraries that log by themselves use
// it, too.
func StartLog(c *Console, level string) (*slog.Logger, error) {
	var l slog.Level
	if err := l.UnmarshalText([]byte(level)); err != nil {
		return nil, block.Errorf(block.Invalid, "--log-level %q: use debug, info, warn or error", level)
	}
	log := slog.New(slog.NewTextHandler(c.Err, &slog.HandlerOptions{Level: l}))
	slog.SetDefault(log)
	return log, nil
}

// LogFlag adds --log-level to cmd, for StartLog.
func LogFlag(cmd *cobra.Command, level *string, normal string) {
	cmd.Flags().StringVar(level, "log-level", normal, "lowest level to log: debug, info, warn or error")
}

// HTTPFlags adds the flags of a server's HTTP pages to set. The default is cfg.Addr, and what describes the pages.
func HTTPFlags(set *pflag.FlagSet, cfg *daemon.HTTPConfig, what string) {
	set.StringVar(&cfg.Addr, "http", cfg.Addr, what+"; empty: nowhere")
	set.StringSliceVar(&cfg.Hosts, "http-host", nil,
		"on loopback, --http also shows its page under this `NAME`, such as a proxy's; may be repeated")
	set.BoolVar(&cfg.Profiles, "pprof", false, "also serve Go's profiles on --http, at /debug/pprof/")
}
