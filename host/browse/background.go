package browse

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"

	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	store "firn.io/firn/tier/backup"
)

const (
	// backgroundEnv marks the process that Mount starts.
	backgroundEnv = "_FIRN_BACKUP_MOUNT"
	logName       = "backup-mount.log"
)

// mountOutcome is what the background process tells the command, on its standard output.
type mountOutcome struct {
	Backup  *store.Manifest
	Mounted Mounted
	Error   string
	Kind    block.Kind
}

// Mount mounts the file systems of a backup, and calls ready. In the foreground, it then serves them until they are
// unmounted, or ctx ends. Otherwise it runs this process's command line again for that, which must call Mount.
func Mount(ctx context.Context, r image.Remote, o MountOptions, ready func(*store.Manifest, Mounted) error) error {
	ctx, stop := signal.NotifyContext(ctx, syscall.SIGHUP)
	defer stop()
	signal.Ignore(syscall.SIGPIPE) // if nobody reads the result, the mount must still be undone
	if o.Foreground {
		return serveMount(ctx, r, o, ready)
	}
	if os.Getenv(backgroundEnv) != "" {
		return serveInBackground(ctx, r, o)
	}
	cmd := daemon.Self(os.Args[1:]...)
	cmd.Dir, cmd.Env, cmd.Stdin, cmd.Stderr = "", append(os.Environ(), backgroundEnv+"=1"), os.Stdin, os.Stderr
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return err
	}
	defer out.Close()
	defer context.AfterFunc(ctx, func() { cmd.Process.Signal(syscall.SIGTERM) })()
	var got mountOutcome
	if err = json.NewDecoder(out).Decode(&got); err == nil && got.Error == "" && ctx.Err() == nil {
		return ready(got.Backup, got.Mounted)
	}
	switch ended := cmd.Wait(); {
	case ctx.Err() != nil:
		return block.Errorf(block.Canceled, "interrupted")
	case err != nil:
		return block.Errorf(block.Internal, "the process that mounts the backup has ended (%v): try --foreground",
			ended)
	}
	return block.Errorf(got.Kind, "%s", got.Error)
}

func serveInBackground(ctx context.Context, r image.Remote, o MountOptions) error {
	command, told := json.NewEncoder(os.Stdout), false
	err := serveMount(ctx, r, o, func(m *store.Manifest, v Mounted) error {
		if err := leaveTerminal(o.RunDir); err != nil {
			return err
		}
		told = true
		return command.Encode(mountOutcome{Backup: m, Mounted: v})
	})
	if told {
		return err
	}
	return command.Encode(mountOutcome{Error: err.Error(), Kind: block.KindOf(err)})
}

// leaveTerminal lets go of the command's folder and streams, for whose end a script may wait.
func leaveTerminal(runDir string) error {
	if err := os.MkdirAll(runDir, 0o700); err != nil {
		return err
	}
	log, err := os.OpenFile(filepath.Join(runDir, logName), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	fd := int(log.Fd())
	return errors.Join(unix.Dup3(fd, unix.Stdin, 0), unix.Dup3(fd, unix.Stderr, 0), os.Chdir("/"))
}
