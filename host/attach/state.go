package attach

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sort"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/attach"
)

const (
	// DefaultRunDir is the default folder for the state files of attachments. It is in memory, so it vanishes at a
	// reboot, as the devices do.
	DefaultRunDir = "/run/firn/attach"
	// linkDir holds a symbolic link to each device, named after its volume.
	linkDir = "/dev/firn"
)

// View is an attachment as --json shows it. Fields may be added, but never renamed.
type View struct {
	// Device is the path of the device that programs should use. With encryption, it is the dm-crypt device, which
	// shows the plaintext.
	Device string `json:"device"`
	Path   string `json:"path"`
	attach.Status
	Encryption
	PID int `json:"pid"`
	// Kept reports whether the process that replaces lost connections is running.
	Kept bool `json:"kept"`
	// DeviceDaemon is true if the process in PID is the keeper, which has other devices too.
	DeviceDaemon bool `json:"keeper,omitempty"`
	// Profile is what the device finds its cluster by. Chosen means that it uses only the gateways of --gateway.
	Profile string `json:"profile,omitempty"`
	Chosen  bool   `json:"gateways_chosen,omitempty"`
}

// nbdDevice returns the path of the NBD device.
func (v View) nbdDevice() string { return fmt.Sprintf("/dev/nbd%d", v.Index) }

// deviceNumber returns the number of the device at path, or 0.
func deviceNumber(path string) uint64 {
	var st unix.Stat_t
	if unix.Stat(path, &st) != nil || st.Mode&unix.S_IFMT != unix.S_IFBLK {
		return 0
	}
	return uint64(st.Rdev)
}

// isAt reports whether path leads to View.Device.
func (v View) isAt(path string) bool {
	number := deviceNumber(path)
	return number != 0 && number == deviceNumber(v.Device)
}

// attachFiles are the files that describe one volume's attachment.
type attachFiles struct{ dir, name string }

func (f attachFiles) path(kind string) string { return filepath.Join(f.dir, f.name+"."+kind) }

func (f attachFiles) make() error {
	if err := os.MkdirAll(f.dir, 0o700); err != nil {
		return block.Wrap(block.Denied, err,
			"folder for attachments; run this as root, or choose another folder with --run-dir")
	}
	return nil
}

// openLog opens the device's log. It empties the log, unless a process still writes to it.
func (f attachFiles) openLog() (*os.File, error) {
	flags := os.O_CREATE | os.O_APPEND | os.O_WRONLY
	if kept, err := f.kept(); err == nil && !kept {
		flags |= os.O_TRUNC
	}
	return os.OpenFile(f.path("log"), flags, 0o600)
}

// heldLock is a locked file.
type heldLock struct{ file *os.File }

// Close releases the lock. Closing the file is not enough: a child process that is just being started has a copy
// of the descriptor, which would keep the lock held.
func (l *heldLock) Close() error {
	return errors.Join(unix.Flock(int(l.file.Fd()), unix.LOCK_UN), l.file.Close())
}

// lock takes the lock that a process holds while it keeps the device. The error is Busy if another
// process holds it.
func (f attachFiles) lock() (*heldLock, error) {
	file, err := f.openLock()
	if err != nil {
		return nil, err
	}
	fd := int(file.Fd())
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for ; ; <-tick.C {
		err = unix.Flock(fd, unix.LOCK_EX|unix.LOCK_NB)
		if !errors.Is(err, unix.EWOULDBLOCK) || unix.Flock(fd, unix.LOCK_SH|unix.LOCK_NB) != nil {
			break
		}
		// Another process briefly holds a shared lock, only to test the lock: see attachFiles.kept.
		unix.Flock(fd, unix.LOCK_UN)
	}
	if errors.Is(err, unix.EWOULDBLOCK) {
		err = block.Errorf(block.Busy, "volume %s is already attached on this machine", f.name)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &heldLock{file}, nil
}

func (f attachFiles) openLock() (*os.File, error) {
	return os.OpenFile(f.path("lock"), os.O_CREATE|os.O_RDWR, 0o600)
}

// kept reports whether a process keeps the device. The CSI driver polls this for hundreds of devices, so it avoids
// the further system calls of package os.
func (f attachFiles) kept() (bool, error) {
	fd, err := unix.Open(f.path("lock"), unix.O_CREAT|unix.O_RDWR|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return false, &fs.PathError{Op: "open", Path: f.path("lock"), Err: err}
	}
	defer unix.Close(fd)
	err = unix.Flock(fd, unix.LOCK_SH|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return true, nil
	}
	return false, err
}

func isKind(err error, k block.Kind) bool { return err != nil && block.KindOf(err) == k }

// changed records the device's status.
func (a *deviceAttachment) changed(s attach.Status) {
	if s.Index < 0 {
		return
	}
	a.record(func(v *View) {
		v.Status, v.Path, v.PID, v.Kept = s, filepath.Join(linkDir, s.Export), os.Getpid(), true
		if v.Device = v.nbdDevice(); v.Encrypted {
			v.Device, v.EncryptedDevice = mappingOf(s).path(), v.Device
		}
	})
}

// view returns the state of this process's attachment.
func (a *deviceAttachment) view() View {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.state
}

// end makes deviceAttachment.record ignore further changes, and returns the last state.
func (a *deviceAttachment) end() View {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.ended = true
	return a.state
}

// record changes the state, and writes it to a file for `firn attach ls`, for udev, and for the next
// process that takes over the device.
func (a *deviceAttachment) record(change func(*View)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ended {
		return
	}
	change(&a.state)
	select {
	case a.recorded <- struct{}{}:
	default:
	}
	f := a.files
	text, err := json.MarshalIndent(a.state, "", "  ")
	if err == nil {
		err = os.WriteFile(f.path("new"), append(text, '\n'), 0o600)
	}
	if err == nil {
		err = os.Rename(f.path("new"), f.path("json"))
	}
	if err != nil {
		a.log.Warn("cannot write the state of the attachment", "volume", a.cfg.Export, "err", err)
	}
}

// read returns the last written status. The error is NotFound if there is none.
func (f attachFiles) read() (v View, err error) {
	text, err := os.ReadFile(f.path("json"))
	if errors.Is(err, fs.ErrNotExist) {
		return v, block.Errorf(block.NotFound, "volume %s is not attached on this machine", f.name)
	}
	if err == nil {
		err = json.Unmarshal(text, &v)
	}
	return v, err
}

// connected returns the last written status if the device is still connected.
func (f attachFiles) connected() (View, error) {
	v, err := f.read()
	if err != nil {
		return v, err
	}
	if !attach.IsConnected(v.Index, v.Backend) {
		return v, block.Errorf(block.NotFound, "volume %s is no longer attached on this machine", f.name)
	}
	v.Locked = v.Locked || v.Encrypted && !mappingOf(v.Status).covers(v.Index)
	return v, nil
}

// view is like attachFiles.connected, but also sets View.Kept: whether a process still keeps the device connected.
func (f attachFiles) view() (View, error) {
	v, err := f.connected()
	if err == nil {
		v.Kept, err = f.kept()
	}
	return v, err
}

// usable is like attachFiles.view, but the error is Busy if the device is encrypted and not unlocked.
func (f attachFiles) usable() (View, error) {
	v, err := f.view()
	if err == nil && v.Locked {
		err = block.Errorf(block.Busy, "volume %s is attached here, but locked: run `firn detach %s` first",
			v.Export, v.Export)
	}
	return v, err
}

// link triggers udev for the device, and creates the volume's link in linkDir itself in case udev does not.
func (f attachFiles) link(v View) error {
	device, number := v.Device, deviceNumber(v.Device)
	uevent := fmt.Sprintf("/sys/dev/block/%d:%d/uevent", unix.Major(number), unix.Minor(number))
	if err := os.WriteFile(uevent, []byte("change"), 0); err != nil {
		return err
	}
	if err := os.Mkdir(linkDir, 0o755); err == nil {
		if err := os.Chmod(linkDir, 0o755); err != nil { // whatever the umask is
			return err
		}
	} else if !errors.Is(err, fs.ErrExist) {
		return err
	}
	if err := dropNames(linkDir, v.nbdDevice(), f.name); err != nil {
		return err
	}
	path := filepath.Join(linkDir, f.name)
	if at, err := os.Readlink(path); err == nil && filepath.Base(at) == filepath.Base(device) {
		return nil
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	err := os.Symlink("../"+strings.TrimPrefix(device, "/dev/"), path)
	if errors.Is(err, fs.ErrExist) { // udev was faster
		err = nil
	}
	return err
}

// dropNames removes all links in dir that point to device, except the one whose name is in the parameter "but".
// Such stale links remain if the device once belonged to another volume and was disconnected without
// `firn detach`.
func dropNames(dir, device, but string) error {
	links, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, l := range links {
		path := filepath.Join(dir, l.Name())
		if at, err := os.Readlink(path); err != nil || l.Name() == but || filepath.Base(at) != filepath.Base(device) {
			continue
		}
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// remove deletes the files of an ended attachment. The lock file stays, because another process may
// hold it.
func (f attachFiles) remove() error {
	var errs []error
	for _, path := range []string{f.path("json"), filepath.Join(linkDir, f.name)} {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// List returns the attachments whose state is in dir, sorted by name.
func List(dir string) ([]View, error) { return list(dir, func(attachFiles) bool { return true }) }

// list is like List, but reads only the attachments that are wanted.
func list(dir string, wanted func(attachFiles) bool) ([]View, error) {
	paths, err := filepath.Glob(filepath.Join(dir, "*.json"))
	if err != nil {
		return nil, err
	}
	sort.Strings(paths)
	views := []View{}
	for _, path := range paths {
		f := attachFiles{dir, strings.TrimSuffix(filepath.Base(path), ".json")}
		if !wanted(f) {
			continue
		}
		v, err := f.view()
		switch {
		case isKind(err, block.NotFound):
		case err != nil:
			return nil, err
		default:
			views = append(views, v)
		}
	}
	return views, nil
}

// At returns the attachment whose device has that name in /dev. The error has kind NotFound if there is none.
func At(dir, device string) (View, error) {
	views, err := List(dir)
	if err != nil {
		return View{}, err
	}
	for _, v := range views {
		// The NBD device of an encrypted volume gets no name: mkfs would destroy the header.
		if !v.Locked && v.isAt("/dev/"+filepath.Base(device)) {
			return v, nil
		}
	}
	return View{}, block.Errorf(block.NotFound, "%s is not a Firn volume", device)
}

// notifyEnv names the socket for messages to systemd.
const notifyEnv = "NOTIFY_SOCKET"

// NotifySystemd sends a message to systemd if that started the process (sd_notify(3)).
func NotifySystemd(state string) error {
	path := os.Getenv(notifyEnv)
	if path == "" {
		return nil
	}
	if strings.HasPrefix(path, "@") {
		path = "\x00" + path[1:]
	}
	conn, err := net.Dial("unixgram", path)
	if err != nil {
		return err
	}
	_, err = conn.Write([]byte(state))
	return errors.Join(err, conn.Close())
}
