package nfs

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
)

// RelayCommand is the `firn fs mount` that runs a relay. The CSI driver sends it as JSON to its keeper, which may be
// of an older build: so pass new settings in Env, which such a build ignores.
type RelayCommand struct {
	Name, Dir  string
	Flags, Env []string
}

// PlanMount finds the servers of a file system, and returns the command that mounts it.
func PlanMount(ctx context.Context, cluster remote.Cluster, o MountOptions,
	waits progress.Reporter) (c RelayCommand, err error) {
	m, err := newMounting(ctx, cluster, o, waits)
	if err != nil {
		return c, err
	}
	t := m.servers.api.TLS
	args := []string{"--read-only=" + strconv.FormatBool(m.readOnly),
		"--wait", m.wait.String(), "--log-level", m.level, "--insecure=" + strconv.FormatBool(t.Insecure)}
	env := slices.DeleteFunc(daemon.Self().Env, func(v string) bool { return !strings.HasPrefix(v, "FIRN_") })
	env = append(env, m.servers.api.Search.Environment()...)
	if m.servers.useAPI && m.servers.api.Found != nil && len(m.servers.api.Search.APIs) == 0 {
		env = append(env, useAPIEnv+"=1")
	} else if m.servers.useAPI {
		args = append(args, "--api", m.servers.api.API)
	}
	for _, addr := range m.servers.addrs {
		args = append(args, "--server", textfmt.Element(addr))
	}
	for _, flag := range [][2]string{{"--tls-cert", t.Cert}, {"--tls-key", t.Key}, {"--tls-ca", t.CA}} {
		if flag[1] != "" { // the relay runs in another folder
			if flag[1], err = filepath.Abs(flag[1]); err != nil {
				return c, err
			}
		}
		args = append(args, flag[:]...)
	}
	return RelayCommand{Name: m.name, Dir: m.dir, Flags: args, Env: env}, nil
}

// Start starts this program again as the relay, and waits until the file system is mounted. started is as in Mount.
func (c RelayCommand) Start(ctx context.Context, waits progress.Reporter,
	started func(pid int)) (v Mounted, err error) {
	if err := CheckName(c.Name); err != nil { // it becomes part of a path
		return v, err
	}
	if err := os.MkdirAll(logDir, 0o700); err != nil {
		return v, err
	}
	log, err := os.OpenFile(filepath.Join(logDir, c.Name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return v, err
	}
	defer log.Close()
	// A relay unmounts at SIGTERM. An interruption must not end a mount that was there before.
	interrupt := syscall.SIGTERM
	if name, _, _ := mountedAt(c.Dir); name != "" {
		interrupt = syscall.SIGKILL
	}
	cmd := daemon.Self(append([]string{"fs", "mount", c.Name, c.Dir, "--foreground"}, c.Flags...)...)
	cmd.Stderr, cmd.Env = log, slices.Concat(cmd.Env, c.Env, []string{readyEnv + "=1"})
	out, err := cmd.StdoutPipe()
	if err != nil {
		return v, err
	}
	if err := cmd.Start(); err != nil {
		return v, err
	}
	defer out.Close()
	defer cmd.Process.Release()
	started(cmd.Process.Pid)
	var o startOutcome
	err = waits.Waiting(ctx, "mounting "+c.Name, func(ctx context.Context) error {
		defer context.AfterFunc(ctx, func() { cmd.Process.Signal(interrupt) })()
		return json.NewDecoder(out).Decode(&o)
	})
	switch {
	case ctx.Err() != nil:
		return v, block.Errorf(block.Canceled, "interrupted")
	case err != nil:
		return v, block.Wrap(block.Internal, err, "the relay has ended; see %s", log.Name())
	case o.Error != "":
		return v, block.Errorf(o.Kind, "%s", o.Error)
	}
	return o.View, nil
}
