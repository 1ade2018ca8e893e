// Package attach makes volumes devices of this machine. It contains the process that keeps one volume's
// device connected, and the keeper, a process that does the same for many devices. It also maintains the state
// files that tell other processes what is attached. Package nbd/attach drives the device itself.
//
// Child processes are the running program again, which must have the commands of firn: `attach`, `detach` and
// `csi keeper`.
package attach

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd/attach"
)

// Start attaches a volume or a snapshot, and returns once its device is ready. A background process keeps the
// device connected. Attaching an attached volume changes nothing.
func Start(ctx context.Context, name string, o *Options, log *slog.Logger, waits progress.Reporter) (View, error) {
	a, err := newAttachment(name, o, log)
	if err != nil {
		return View{}, err
	}
	var key []byte
	if o.Key.Encrypt {
		if key, err = o.Key.read(ctx, name, o.Stderr); err != nil {
			return View{}, err
		}
	}
	return a.background(ctx, key, waits)
}

// Keep is like Start, but keeps the device connected in this process, until it is detached or ctx ends. It calls
// ready once the device is ready, unless Start has started this process and gets the outcome instead. Keep executes
// the program again, as Armor does.
func Keep(ctx context.Context, name string, o *Options, log *slog.Logger, ready func(View) error) error {
	a, err := newAttachment(name, o, log)
	if err != nil {
		return err
	}
	return a.foreground(ctx, ready)
}

func newAttachment(name string, o *Options, log *slog.Logger) (*deviceAttachment, error) {
	cfg, err := o.config(name)
	if err != nil {
		return nil, err
	}
	o.certificates.LogTo(log)
	return &deviceAttachment{log: log, cfg: cfg, options: *o, files: attachFiles{o.RunDir, name}}, nil
}

// deviceAttachment is a volume's attachment to this machine, in the process that keeps its device.
type deviceAttachment struct {
	log     *slog.Logger
	cfg     attach.Config
	options Options
	files   attachFiles
	// adoptOnly is true if the attachment may only take over an existing device, and must not create one.
	adoptOnly bool
	// key is the encryption key that came with a request to the keeper. If set, it is used instead of --key-file
	// or --key-command.
	key []byte
	// clusters is nil outside the keeper.
	clusters *sharedClusters

	// mu guards the state field and the state file.
	mu    sync.Mutex
	state View
	// ended is true once this attachment no longer owns the state file. Later changes are ignored; a call that was
	// blocked in the kernel may still report one.
	ended bool
	// recorded is signaled when state has changed.
	recorded chan struct{}
}

// readyFD is the descriptor on which the background process reports whether it started. The process
// uses it only if readyEnv is set: a process that was started in another way may have any file at
// this descriptor.
const (
	readyFD  = 3
	readyEnv = "FIRN_ATTACH_READY"
)

// isUnit reports whether systemd itself started this process, and not `firn attach`.
func isUnit() bool { return os.Getenv(notifyEnv) != "" && os.Getenv(readyEnv) == "" }

// attachOutcome is what the background process writes to readyFD, and what the keeper answers.
type attachOutcome struct {
	View  *View
	Error string
	Kind  block.Kind
}

func outcomeOf(v View, err error) attachOutcome {
	if err != nil {
		return attachOutcome{Error: err.Error(), Kind: block.KindOf(err)}
	}
	return attachOutcome{View: &v}
}

func (o attachOutcome) result() (View, error) {
	if o.View == nil {
		return View{}, block.Errorf(o.Kind, "%s", o.Error)
	}
	return *o.View, nil
}

// background starts this program again, in a session of its own, and waits until the device is ready.
// key is the encryption key, if the volume is encrypted.
func (a *deviceAttachment) background(ctx context.Context, key []byte, waits progress.Reporter) (v View, err error) {
	if err := a.files.make(); err != nil {
		return v, err
	}
	log, err := a.files.openLog()
	if err != nil {
		return v, err
	}
	defer log.Close()
	r, w, err := os.Pipe()
	if err != nil {
		return v, err
	}
	defer r.Close()
	keyOut, keyIn, err := os.Pipe()
	if err != nil {
		return v, errors.Join(err, w.Close())
	}
	var feeding sync.WaitGroup
	defer feeding.Wait()
	defer keyIn.Close() // unblocks the write if the process needs no key and never reads it
	feeding.Go(func() {
		keyIn.Write(key) // if the process has ended, its outcome says why
		keyIn.Close()
	})
	cmd := inBackground(a.arguments(), log, w)
	cmd.Stdin = keyOut
	cmd.Env = append(cmd.Env, readyEnv+"="+strconv.Itoa(readyFD))
	cmd.Env = append(cmd.Env, a.options.Search.Environment()...)
	err = cmd.Start()
	w.Close()
	keyOut.Close()
	if err != nil {
		return v, err
	}
	var o attachOutcome
	err = waits.Waiting(ctx, "attaching "+a.cfg.Export, func(ctx context.Context) error {
		stop := context.AfterFunc(ctx, func() { cmd.Process.Signal(syscall.SIGTERM) })
		defer stop()
		return json.NewDecoder(r).Decode(&o)
	})
	switch {
	case ctx.Err() != nil:
		return v, block.Errorf(block.Canceled, "interrupted")
	case err != nil:
		text, _ := os.ReadFile(a.files.path("log"))
		return v, block.Errorf(block.Internal, "the background process of the device ended: %v\n%s", err, text)
	}
	return o.result()
}

// inBackground returns a command that runs this program with its output in log.
func inBackground(args []string, log *os.File, extra ...*os.File) *exec.Cmd {
	cmd := daemon.Self(args...)
	cmd.Stdout, cmd.Stderr, cmd.ExtraFiles = log, log, extra
	return cmd
}

// arguments returns the command line of the background process.
func (a *deviceAttachment) arguments() []string {
	o := a.options
	args := []string{"attach", a.cfg.Export, "--foreground", "--run-dir", o.RunDir,
		"--connections", strconv.Itoa(o.Connections), "--block-size", strconv.Itoa(o.BlockSize),
		"--request-time", o.RequestTime.String(), "--dead-time", o.DeadTime.String(), "--wait", o.Wait.String(),
		"--log-level", o.LogLevel}
	if !o.DefaultGateways {
		for _, g := range o.Gateways {
			args = append(args, "--gateway", textfmt.Element(g))
		}
	}
	if o.Exclusive {
		args = append(args, "--exclusive")
	}
	keyFile := ""
	if o.Key.Encrypt {
		keyFile = standardInput
	}
	// Pass empty values too, because the environment may set these flags for another command.
	return append(args, "--device", o.Device, "--http", o.HTTP, "--tls-ca", o.TLS.CA, "--tls-cert", o.TLS.Cert,
		"--tls-key", o.TLS.Key, "--encrypt="+strconv.FormatBool(o.Key.Encrypt), "--key-file", keyFile, "--key-command", "",
		"--token-file", o.TokenFile)
}

// foreground attaches the volume, reports the outcome to whoever started this process, and keeps
// the device until it is detached or a signal arrives.
func (a *deviceAttachment) foreground(ctx context.Context, ready func(View) error) error {
	told := false
	tell := func(o attachOutcome) error {
		if told = true; os.Getenv(readyEnv) != "" {
			w := os.NewFile(readyFD, "ready")
			return errors.Join(json.NewEncoder(w).Encode(o), w.Close())
		}
		if o.View != nil {
			return errors.Join(ready(*o.View), NotifySystemd("READY=1\nSTATUS="+o.View.Device))
		}
		return nil
	}
	err := a.files.make()
	if err == nil {
		armor(a.log)
		ctx, stop := a.withDetachCause(ctx)
		defer stop()
		err = a.keep(ctx, func(v View) error { return tell(outcomeOf(v, nil)) })
	}
	if err != nil && !told {
		err = errors.Join(err, tell(outcomeOf(View{}, err)))
	}
	return err
}

// keep takes the volume's lock on this machine, attaches the device or takes over an existing one, and keeps it
// connected. When ctx ends, the device stays attached, unless ctx was canceled with the cause errDetach.
//
// keep has no View in its frame: that would double the stack of each of the keeper's devices.
func (a *deviceAttachment) keep(ctx context.Context, ready func(View) error) error {
	lock, err := a.claimOrReport(ctx, ready)
	if lock == nil {
		return err
	}
	defer lock.Close()
	return a.finish(ctx, a.run(ctx, ready))
}

// claimOrReport returns the volume's lock. If another process has the device, it reports that one as ready instead.
func (a *deviceAttachment) claimOrReport(ctx context.Context, ready func(View) error) (*heldLock, error) {
	lock, other, err := a.claim(ctx)
	if lock != nil || err != nil {
		return lock, err
	}
	if err := a.mustMatch(other); err != nil {
		return nil, err
	}
	return nil, ready(other)
}

// finish disconnects the device if ctx asks for that. err is the result of run. It may be repeated.
func (a *deviceAttachment) finish(ctx context.Context, err error) error {
	v := a.end()
	if v.Device == "" || !errors.Is(context.Cause(ctx), errDetach) {
		return err
	}
	if v.Encrypted { // the mapping may have been created after the detaching process checked for it
		if err := mappingOf(v.Status).remove(true); err != nil {
			return err
		}
	}
	return a.files.disconnect()
}

// errDetach is the cause with which a device's context is canceled in order to disconnect the device.
var errDetach = errors.New("the volume is being detached")

// run does the main work of deviceAttachment.keep: it opens the device and keeps it connected. The
// caller holds the volume's lock.
func (a *deviceAttachment) run(ctx context.Context, ready func(View) error) error {
	stopFollowing, err := a.findCluster(ctx)
	if err != nil {
		return err
	}
	defer stopFollowing()
	d, takenUp, err := a.open(ctx)
	if err != nil {
		return err
	}
	defer d.Close()
	stopHTTP, err := a.serveHTTP(d, takenUp)
	if err != nil {
		return errors.Join(err, attach.Disconnect(d.Status().Index))
	}
	defer stopHTTP()
	a.changed(d.Status())
	if a.view().Encrypted {
		err = a.runEncrypted(ctx, d, func() { a.announce(ready) })
	} else {
		a.announce(ready)
		err = d.Run(ctx)
	}
	if err == nil {
		return a.files.remove()
	}
	if errors.Is(err, attach.ErrReplaced) {
		return errors.Join(err, a.files.remove())
	}
	if errors.Is(context.Cause(ctx), errDetach) {
		return d.Part(func() error { return a.finish(ctx, nil) })
	}
	if ctx.Err() != nil && !a.view().Locked {
		a.log.Info("stopped; the device stays, but a lost connection is not replaced until the volume is attached again",
			"device", d.Path())
		return nil
	}
	return err
}

// announce creates the device's link in /dev/firn, logs the attachment, and calls ready.
func (a *deviceAttachment) announce(ready func(View) error) {
	v := a.view()
	if err := a.files.link(v); err != nil {
		a.log.Warn("cannot create the volume's path in /dev/firn", "volume", v.Export, "device", v.Device, "err", err)
	}
	a.log.Info("attached", "volume", v.Export, "device", v.Device, "gateway", v.Gateway, "bytes", v.Bytes, "tls", v.TLS)
	if err := ready(v); err != nil {
		a.log.Warn("cannot report that the device is ready", "err", err)
	}
}

// claim takes and returns the volume's lock. If another process holds the lock, claim returns no lock but the
// state of that process's attachment. The exception is a process that runs as a systemd unit: it ends the other
// process and takes over the lock. It must not simply exit, because systemd would then stop the unit, which
// detaches the device.
func (a *deviceAttachment) claim(ctx context.Context) (lock *heldLock, other View, err error) {
	lock, err = a.files.lock()
	if !isKind(err, block.Busy) {
		return lock, other, err
	}
	other, err = a.awaitOther(ctx)
	if err != nil || !isUnit() {
		return nil, other, err
	}
	if err := a.mustKeepTLS(other); err != nil {
		return nil, other, err
	}
	if err = a.files.letGo(false); err == nil {
		lock, err = a.files.lock()
	}
	return lock, other, err
}

// awaitOther waits until the process that holds the lock has a device that is ready, and returns its
// state.
func (a *deviceAttachment) awaitOther(ctx context.Context) (View, error) {
	ctx, cancel := context.WithTimeout(ctx, daemon.StartTime)
	defer cancel()
	var v View
	err := daemon.AwaitReady(ctx, func(context.Context) (err error) {
		v, err = a.files.usable()
		return err
	})
	return v, err
}

// machine returns an identifier of this machine that survives a reset, or "". The identifier combines
// /etc/machine-id and the DMI product UUID. Copies of a virtual machine often share one of the two, so both are
// required: otherwise one copy could take over the session of another.
func machine() (id string) {
	for _, file := range []string{"/etc/machine-id", "/sys/class/dmi/id/product_uuid"} {
		text, err := os.ReadFile(file)
		part := strings.TrimSpace(string(text))
		if err != nil || part == "" {
			return ""
		}
		id += part
	}
	return id
}

// mustMatch returns an error if --exclusive or --encrypt was given for a device that exists without it.
func (a *deviceAttachment) mustMatch(v View) error {
	var flag string
	switch {
	case a.options.Exclusive && !v.Exclusive:
		flag = "--exclusive"
	case a.options.Key.Encrypt && !v.Encrypted:
		flag = "--encrypt"
	default:
		return nil
	}
	return block.Errorf(block.Busy,
		"volume %s is already attached here without %s: run `firn detach %s` first", v.Export, flag, v.Export)
}

// mustKeepTLS returns an error if taking over the device would turn its TLS off. The keeper is exempt: it follows
// the settings of its driver, and a refusal would stall the volumes of running pods.
func (a *deviceAttachment) mustKeepTLS(v View) error {
	byProfile := v.Profile != "" && a.options.DefaultGateways && !a.options.Search.Off() || a.view().Profile != ""
	if !v.TLS || byProfile || a.options.TLS.CA != "" || a.view().DeviceDaemon {
		return nil
	}
	return block.Errorf(block.Invalid,
		"volume %[1]s is attached here with TLS, which this command would turn off: give --tls-ca and its other TLS flags again, or run `firn detach %[1]s` first",
		v.Export)
}

// open takes over the device that an earlier process left, or attaches a new one.
func (a *deviceAttachment) open(ctx context.Context) (d *attach.Device, takenUp bool, err error) {
	a.cfg.Log, a.cfg.Changed, a.recorded = a.log, a.changed, make(chan struct{}, 1)
	if a.cfg.Host, err = os.Hostname(); err != nil {
		return nil, false, err
	}
	if last, err := a.files.connected(); err == nil {
		if err := cmp.Or(a.mustMatch(last), a.mustKeepTLS(last)); err != nil {
			return nil, false, err
		}
		if a.options.DefaultGateways && len(last.Gateways) > 0 {
			a.cfg.Gateways = last.Gateways
		}
		a.log.Info("taking over a device that is already attached", "volume", a.cfg.Export, "device", last.Device)
		a.setEncryption(last.Encryption)
		d, err = attach.Adopt(a.cfg, last.Status)
		return d, true, err
	} else if a.adoptOnly {
		return nil, false, err
	}
	a.setEncryption(Encryption{Encrypted: a.options.Key.Encrypt, Locked: a.options.Key.Encrypt})
	a.cfg.Machine, a.cfg.Incarnation = machine(), uint64(time.Now().UnixNano())
	err = retryUnavailable(ctx, a.options.Wait, func(ctx context.Context) (err error) {
		d, err = attach.Attach(ctx, a.cfg)
		return err
	})
	return d, false, err
}

// retryUnavailable repeats try while its error is of the kind Unavailable, for up to wait. If the deadline cuts the
// last attempt short, the error is that of the one before, which has the gateway's reason.
func retryUnavailable(ctx context.Context, wait time.Duration, try func(context.Context) error) (why error) {
	ctx, cancel := context.WithTimeout(ctx, max(wait, daemon.StartTime))
	defer cancel()
	start := time.Now()
	deadline, _ := ctx.Deadline() // a socket may notice it before ctx does
	if daemon.AwaitReady(ctx, func(ctx context.Context) error {
		err := try(ctx)
		if why == nil || time.Now().Before(deadline) {
			why = err
		}
		if err != nil && (block.KindOf(err) != block.Unavailable || time.Since(start) > wait) {
			cancel() // waiting does not help any more
		}
		return err
	}) == nil {
		return nil
	}
	return why
}

// setEncryption changes the state of a device that has no state file yet.
func (a *deviceAttachment) setEncryption(e Encryption) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.state.Encryption = e
}
