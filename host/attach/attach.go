// Package attach implements `firn attach` and `firn detach`. It contains the process that keeps one volume's
// device connected, and the keeper, a process that does the same for many devices. It also maintains the state
// files that tell other processes what is attached. Package nbd/attach drives the device itself.
package attach

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/nbd/attach"
)

type attachFlags struct {
	gateways                    []string
	connections                 int
	device                      string
	blockSize                   int
	deadTime, wait, requestTime time.Duration
	foreground, exclusive       bool
	http, runDir, logLevel      string
	tls                         certs.Files
	certificates                *certs.Certificates
	key                         keyFlags
	// defaultGateway is true if no flag, environment variable or configuration file has set gateways.
	defaultGateway bool
}

const attachLong = `Attach a volume as a block device of this machine: /dev/nbdN, and /dev/firn/NAME.

A small background process keeps the device connected. If the gateway fails, it
connects to the same gateway again or to another one of --gateway, and the kernel
repeats all unanswered requests. Programs that use the device notice a pause but no
error, unless --dead-time limits the pause. If the volume grows, the device grows too.

Attaching an attached volume changes nothing. If the background process was stopped
or killed, the device works until its connections break; run the same command again
to keep it connected. Without --gateway, it keeps the gateways that it had.

With --encrypt, /dev/firn/NAME is a dm-crypt device, and only ciphertext leaves this
machine. An empty volume gets a LUKS2 header first; one with other data is refused.
Without the key, nobody can read the volume, its snapshots or its backups.

'firn detach NAME' detaches the volume.`

// Command returns `firn attach` and its subcommands.
func Command(c *console.Console) *cobra.Command {
	var f attachFlags
	cmd := &cobra.Command{
		Use: "attach NAME", Short: "Attach a volume as a block device of this machine", Args: cobra.ExactArgs(1),
		Long: attachLong,
		Example: "  firn attach db\n  firn attach db --gateway gw1:10809,gw2:10809\n  mkfs.ext4 /dev/firn/db\n" +
			"  firn attach db --encrypt --key-file /etc/firn/db.key\n" +
			"  firn attach db@monday   # a snapshot, read-only",
		RunE: func(cmd *cobra.Command, args []string) error {
			log, err := console.StartLog(c, f.logLevel)
			if err != nil {
				return err
			}
			f.defaultGateway = !cmd.Flags().Changed("gateway")
			cfg, err := f.config(args[0])
			if err != nil {
				return err
			}
			f.certificates.LogTo(log)
			a := &attachment{Console: c, log: log, cfg: cfg, flags: f, files: attachFiles{f.runDir, cfg.Export}}
			if f.foreground {
				return a.foreground(cmd.Context())
			}
			var key []byte
			if f.key.encrypt {
				if key, err = f.key.read(cmd.Context(), cfg.Export, c.Err); err != nil {
					return err
				}
			}
			v, err := a.background(cmd.Context(), key)
			if err != nil {
				return err
			}
			return a.show(v)
		},
	}
	flags := cmd.Flags()
	flags.StringSliceVar(&f.gateways, "gateway", []string{api.DefaultNBD},
		"NBD addresses of gateways, in order of preference")
	flags.IntVar(&f.connections, "connections", 1,
		"number of parallel connections; more are faster, but slower to fail over")
	flags.StringVar(&f.device, "device", "", "device to use, /dev/nbdN (default: any free one)")
	flags.IntVar(&f.blockSize, "block-size", 0,
		"logical block size of the device in bytes, 512 or 4096 (default: the volume's)")
	flags.BoolVar(&f.exclusive, "exclusive", false,
		"keep all other hosts off the volume until this one detaches it, or has been gone for some seconds")
	console.FlagOnly(cmd, "exclusive")
	flags.DurationVar(&f.requestTime, "request-time", 0,
		"resend unanswered requests on a new connection after this long (default: never; 30s with several connections)")
	flags.DurationVar(&f.deadTime, "dead-time", 0, "fail requests after this long without a gateway; 0: they wait")
	flags.DurationVar(&f.wait, "wait", 0, "how long to keep trying if no gateway answers at first")
	flags.StringVar(&f.tls.CA, "tls-ca", "", "PEM authorities of the gateways' certificates; makes TLS mandatory")
	flags.StringVar(&f.tls.Cert, "tls-cert", "", "PEM certificate to show to gateways; needs --tls-ca")
	flags.StringVar(&f.tls.Key, "tls-key", "", "PEM key of --tls-cert")
	f.key.register(cmd)
	flags.BoolVar(&f.foreground, "foreground", false, "stay in the foreground, as under systemd")
	flags.StringVar(&f.http, "http", "", "serve /healthz, /readyz and /metrics of this attachment here; empty: nowhere")
	console.LogFlag(cmd, &f.logLevel, "info")
	cmd.PersistentFlags().StringVar(&f.runDir, "run-dir", defaultRunDir,
		"folder with the state of this machine's attachments")
	cmd.AddCommand(attachLs(c, &f.runDir), attachUdev(c, &f.runDir))
	return cmd
}

func (f *attachFlags) config(name string) (attach.Config, error) {
	cfg := attach.Config{Export: name, Gateways: f.gateways, Connections: f.connections, Index: -1,
		BlockBytes: f.blockSize, RequestTime: f.requestTime, DeadTime: f.deadTime, Exclusive: f.exclusive}
	volume, snapshot, isSnapshot := meta.CutSnapshotName(name)
	err := meta.CheckVolumeName(volume)
	if isSnapshot {
		err = cmp.Or(err, meta.CheckSnapshotName(snapshot))
	}
	switch {
	case err != nil:
		return cfg, err
	case isSnapshot && f.exclusive:
		return cfg, block.Errorf(block.Invalid,
			"%s is a snapshot, which nobody can write: attach it without --exclusive", name)
	}
	if err := f.key.check(); err != nil {
		return cfg, err
	}
	if f.runDir, err = filepath.Abs(f.runDir); err != nil { // the background process runs in another folder
		return cfg, err
	}
	for i, g := range f.gateways {
		if path, unix := strings.CutPrefix(g, "unix:"); unix && path != "" {
			if path, err = filepath.Abs(path); err != nil {
				return cfg, err
			}
			f.gateways[i] = "unix:" + path
		}
		if err := address.Check("--gateway", f.gateways[i]); err != nil {
			return cfg, err
		}
	}
	if f.device != "" {
		index, ok := attach.ParseDevice(f.device)
		if !ok {
			return cfg, block.Errorf(block.Invalid, "--device %q: write /dev/nbdN", f.device)
		}
		cfg.Index = index
	}
	return cfg, f.secure(&cfg)
}

// secure sets up TLS if the flags ask for it. It makes the file paths absolute, because the
// background process runs in another folder.
func (f *attachFlags) secure(cfg *attach.Config) (err error) {
	switch {
	case f.tls == (certs.Files{}):
		return nil
	case f.tls.CA == "":
		return block.Errorf(block.Invalid, "--tls-cert and --tls-key need --tls-ca, which verifies the gateways")
	case (f.tls.Cert == "") != (f.tls.Key == ""):
		return block.Errorf(block.Invalid, "--tls-cert and --tls-key must be given together")
	}
	for _, file := range []*string{&f.tls.CA, &f.tls.Cert, &f.tls.Key} {
		if *file != "" {
			if *file, err = filepath.Abs(*file); err != nil {
				return err
			}
		}
	}
	if f.certificates == nil { // already set if the keeper's devices share their certificates
		if f.certificates, err = f.tls.Open("NBD", tls.VersionTLS12); err != nil {
			return err
		}
	}
	sessions := tls.NewLRUClientSessionCache(len(f.gateways))
	cfg.RenewedTLS = func() *tls.Config {
		config := f.certificates.Config().Clone()
		config.ClientSessionCache = sessions
		return config
	}
	return nil
}

// attachment is a volume's attachment to this machine, in the process that keeps its device.
type attachment struct {
	*console.Console
	log   *slog.Logger
	cfg   attach.Config
	flags attachFlags
	files attachFiles
	// adoptOnly is true if the attachment may only take over an existing device, and must not create one.
	adoptOnly bool
	// key is the encryption key that came with a request to the keeper. If set, it is used instead of --key-file
	// or --key-command.
	key []byte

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
func (a *attachment) background(ctx context.Context, key []byte) (v View, err error) {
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
	err = cmd.Start()
	w.Close()
	keyOut.Close()
	if err != nil {
		return v, err
	}
	var o attachOutcome
	err = a.Waiting(ctx, "attaching "+a.cfg.Export, func(ctx context.Context) error {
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
func (a *attachment) arguments() []string {
	f := a.flags
	args := []string{"attach", a.cfg.Export, "--foreground", "--run-dir", f.runDir,
		"--connections", strconv.Itoa(f.connections), "--block-size", strconv.Itoa(f.blockSize),
		"--request-time", f.requestTime.String(), "--dead-time", f.deadTime.String(), "--wait", f.wait.String(),
		"--log-level", f.logLevel}
	if !f.defaultGateway {
		for _, g := range f.gateways {
			args = append(args, "--gateway", textfmt.Element(g))
		}
	}
	if f.exclusive {
		args = append(args, "--exclusive")
	}
	keyFile := ""
	if f.key.encrypt {
		keyFile = standardInput
	}
	// Pass empty values too, because the environment may set these flags for another command.
	return append(args, "--device", f.device, "--http", f.http, "--tls-ca", f.tls.CA, "--tls-cert", f.tls.Cert,
		"--tls-key", f.tls.Key, "--encrypt="+strconv.FormatBool(f.key.encrypt), "--key-file", keyFile, "--key-command", "")
}

func (a *attachment) show(v View) error {
	if v.Others != "" && !v.Exclusive {
		fmt.Fprintf(a.Err, "firn: warning: volume %s is also in use by %s; a file system that both mount is lost (see --exclusive)\n",
			v.Export, v.Others)
	}
	if !a.flags.defaultGateway && !slices.Equal(v.Gateways, a.flags.gateways) {
		fmt.Fprintf(a.Err,
			"firn: warning: --gateway was not applied, because volume %s is already attached with %s; to change that, run `firn detach %[1]s` first\n",
			v.Export, strings.Join(v.Gateways, ","))
	}
	if v.ReadOnly && !strings.Contains(v.Export, "@") {
		fmt.Fprintf(a.Err, "firn: volume %[1]s is read-only: to write, attach a clone (`firn volume clone %[1]s NAME`)\n",
			v.Export)
	}
	return a.Print(v, func(w io.Writer) { fmt.Fprintln(w, v.Device) })
}

// foreground attaches the volume, reports the outcome to whoever started this process, and keeps
// the device until it is detached or a signal arrives.
func (a *attachment) foreground(ctx context.Context) error {
	told := false
	tell := func(o attachOutcome) error {
		if told = true; os.Getenv(readyEnv) != "" {
			w := os.NewFile(readyFD, "ready")
			return errors.Join(json.NewEncoder(w).Encode(o), w.Close())
		}
		if o.View != nil {
			return errors.Join(a.show(*o.View), NotifySystemd("READY=1\nSTATUS="+o.View.Device))
		}
		return nil
	}
	err := a.files.make()
	if err == nil {
		armor(a.log)
		err = a.keep(ctx, func(v View) error { return tell(outcomeOf(v, nil)) })
	}
	if err != nil && !told {
		err = errors.Join(err, tell(outcomeOf(View{}, err)))
	}
	return err
}

// keep takes the volume's lock on this machine, attaches the device or takes over an existing one, and keeps it
// connected. When ctx ends, the device stays attached, unless ctx was canceled with the cause errDetach.
func (a *attachment) keep(ctx context.Context, ready func(View) error) error {
	lock, other, err := a.claim(ctx)
	if err != nil {
		return err
	}
	if lock == nil {
		if err := a.mustMatch(other); err != nil {
			return err
		}
		return ready(other)
	}
	defer lock.Close()
	err = a.run(ctx, ready)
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

// errDetach is the cause with which the keeper cancels a device's context in order to disconnect the device.
var errDetach = errors.New("the volume is being detached")

// run does the main work of attachment.keep: it opens the device and keeps it connected. The caller holds the
// volume's lock.
func (a *attachment) run(ctx context.Context, ready func(View) error) error {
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
		return nil
	}
	if ctx.Err() != nil && !a.view().Locked {
		a.log.Info("stopped; the device stays, but a lost connection is not replaced until the volume is attached again",
			"device", d.Path())
		return nil
	}
	return err
}

// announce creates the device's link in /dev/firn, logs the attachment, and calls ready.
func (a *attachment) announce(ready func(View) error) {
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
func (a *attachment) claim(ctx context.Context) (lock *heldLock, other View, err error) {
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
func (a *attachment) awaitOther(ctx context.Context) (View, error) {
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
func (a *attachment) mustMatch(v View) error {
	var flag string
	switch {
	case a.flags.exclusive && !v.Exclusive:
		flag = "--exclusive"
	case a.flags.key.encrypt && !v.Encrypted:
		flag = "--encrypt"
	default:
		return nil
	}
	return block.Errorf(block.Busy,
		"volume %s is already attached here without %s: run `firn detach %s` first", v.Export, flag, v.Export)
}

// mustKeepTLS returns an error if taking over the device would turn its TLS off. The keeper is exempt: it follows
// the settings of its driver, and a refusal would stall the volumes of running pods.
func (a *attachment) mustKeepTLS(v View) error {
	if !v.TLS || a.flags.tls.CA != "" || a.view().Keeper {
		return nil
	}
	return block.Errorf(block.Invalid,
		"volume %[1]s is attached here with TLS, which this command would turn off: give --tls-ca and its other TLS flags again, or run `firn detach %[1]s` first",
		v.Export)
}

// open takes over the device that an earlier process left, or attaches a new one.
func (a *attachment) open(ctx context.Context) (d *attach.Device, takenUp bool, err error) {
	a.cfg.Log, a.cfg.Changed, a.recorded = a.log, a.changed, make(chan struct{}, 1)
	if a.cfg.Host, err = os.Hostname(); err != nil {
		return nil, false, err
	}
	if last, err := a.files.connected(); err == nil {
		if err := cmp.Or(a.mustMatch(last), a.mustKeepTLS(last)); err != nil {
			return nil, false, err
		}
		if a.flags.defaultGateway && len(last.Gateways) > 0 {
			a.cfg.Gateways = last.Gateways
		}
		a.log.Info("taking over a device that is already attached", "volume", a.cfg.Export, "device", last.Device)
		a.state.Encryption = last.Encryption
		d, err = attach.Adopt(a.cfg, last.Status)
		return d, true, err
	} else if a.adoptOnly {
		return nil, false, err
	}
	a.state.Encryption = Encryption{Encrypted: a.flags.key.encrypt, Locked: a.flags.key.encrypt}
	ctx, cancel := context.WithTimeout(ctx, max(a.flags.wait, daemon.StartTime))
	defer cancel()
	start := time.Now()
	a.cfg.Machine, a.cfg.Incarnation = machine(), uint64(start.UnixNano())
	waitErr := daemon.AwaitReady(ctx, func(ctx context.Context) error {
		d, err = attach.Attach(ctx, a.cfg)
		if err != nil && (block.KindOf(err) != block.Unavailable || time.Since(start) > a.flags.wait) {
			cancel() // waiting does not help any more
		}
		return err
	})
	if err == nil && waitErr != nil {
		err = waitErr
	}
	return d, false, err
}
