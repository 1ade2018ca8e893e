package attach

import (
	"context"
	"fmt"
	"strings"
	"syscall"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/attach"
)

// leaveTime is how long the process of a detached device may take to end.
const leaveTime = 10 * time.Second

// Detach ends an attachment on this machine, and returns it. The parameter "named" is a volume or a device path.
// The result "done" is false if the caller must still detach the volume at its gateway. There are two such cases.
// Either nothing here is attached under that name, or the volume is in use here and force is set. In the second
// case the device stays, and its process follows the volume to its next gateway.
func Detach(dir, named string, force bool) (v View, done bool, err error) {
	views, err := List(dir)
	if err != nil {
		return v, false, err
	}
	index, isDevice := attach.ParseDevice(named)
	isDevice = isDevice && strings.Contains(named, "/")
	found := -1
	for i, v := range views {
		if v.Encrypted && strings.Contains(named, "/") && v.isAt(named) {
			index, isDevice = v.Index, true
		}
		if isDevice && v.Index == index || !isDevice && v.Export == named {
			found = i
		}
	}
	if found < 0 {
		if isDevice && attach.IsConnected(index, "") {
			return v, true, block.Errorf(block.NotFound,
				"%s was not connected by firn attach; disconnect it with `nbd-client -d %s`", named, named)
		}
		if isDevice {
			return v, true, block.Errorf(block.NotFound, "%s is not attached", named)
		}
		return v, false, nil
	}
	v = views[found]
	if why, err := v.inUse(); err != nil || why != "" {
		switch {
		case err != nil:
			return v, true, err
		case force && !isDevice:
			return v, false, nil
		case !force:
			return v, true, errInUse(v, why)
		}
	}
	if !force {
		if err := v.flush(); err != nil {
			return v, true, err
		}
	}
	if v.Encrypted {
		if err := lockDevice(v, force && isDevice); err != nil {
			return v, true, err
		}
	}
	files := attachFiles{dir, v.Export}
	if v.TLS && !v.DeviceDaemon && !force {
		if intent, err := files.detachIntent().lock(); err == nil { // or else another command is detaching it too
			defer intent.Close()
		}
	}
	// End the process first. Otherwise it would replace the connections that end.
	if err := files.letGo(true); err != nil {
		return v, true, err
	}
	if err := files.disconnect(); err != nil {
		return v, true, err
	}
	return v, true, nil
}

// detachIntent is locked while Detach ends a process that carries its device's TLS. That process then disconnects the
// device itself, since the kernel's last request must still reach the gateway. Unlike a file or a signal, the lock
// cannot outlast a killed command. No volume's name has a plus sign.
func (f attachFiles) detachIntent() attachFiles { return attachFiles{f.dir, f.name + "+detach"} }

// withDetachCause returns a context that ends with ctx, and has the cause errDetach if detachIntent is locked then.
func (a *deviceAttachment) withDetachCause(ctx context.Context) (_ context.Context, stop func() bool) {
	out, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	return out, context.AfterFunc(ctx, func() {
		if a.view().TLS {
			if meant, _ := a.files.detachIntent().kept(); meant { // after an error, Detach disconnects the device
				cancel(errDetach)
			}
		}
		cancel(context.Cause(ctx))
	})
}

func errInUse(v View, why string) error {
	return block.Errorf(block.Busy,
		"%s (volume %s) is %s; end that first, or run `firn detach %s --force`, which makes its requests fail",
		v.Device, v.Export, why, v.Device)
}

// disconnect disconnects a device whose process has given it up, and removes its files. It first checks that the
// device is still connected to this volume: once a device is disconnected, another volume may get its index at any
// moment.
func (f attachFiles) disconnect() error {
	if v, err := f.connected(); err == nil {
		if err := attach.Disconnect(v.Index); err != nil {
			return err
		}
	} else if !isKind(err, block.NotFound) {
		return err
	}
	return f.remove()
}

// letGo makes the process that keeps the device connected give it up. A dedicated process exits; the keeper drops
// only this device. The device stays connected, unless it belongs to the keeper and detach is true.
func (f attachFiles) letGo(detach bool) error {
	// Always ask the keeper: the state file does not yet show a takeover in progress.
	asked := f.release(detach)
	switch v, err := f.view(); {
	case isKind(err, block.NotFound):
	case err != nil:
		return err
	case v.DeviceDaemon && asked != nil:
		return asked
	case v.Kept && !v.DeviceDaemon:
		if err := syscall.Kill(v.PID, syscall.SIGTERM); err != nil {
			return fmt.Errorf("end process %d, the background process of %s: %w", v.PID, v.Device, err)
		}
	}
	return f.awaitRelease()
}

// awaitRelease waits until no process keeps the device.
func (f attachFiles) awaitRelease() error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	deadline := time.After(leaveTime)
	for {
		lock, err := f.lock()
		if err == nil {
			return lock.Close()
		}
		if !isKind(err, block.Busy) {
			return err
		}
		select {
		case <-tick.C:
		case <-deadline:
			return block.Errorf(block.Busy, "the background process of %s does not end", f.name)
		}
	}
}
