package attach

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"syscall"
	"time"

	"firn.io/firn/host/locate"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
)

// daemonRequest is a request to the keeper. A connection carries one request and one attachOutcome, as
// JSON. The keeper may be of an older build than the sender, and refuses requests with fields or
// actions that it does not know.
type daemonRequest struct {
	Do     string
	Volume string
	// Each request has its own settings, because the keeper outlives the command that started it.
	Gateways []string      `json:",omitempty"`
	TLS      certs.Files   `json:",omitzero"`
	Search   locate.Search `json:",omitzero"`
	Key      []byte        `json:",omitempty"`
	// MountPoint and Relay are the arguments of Machine.StartRelay.
	MountPoint string `json:",omitempty"`
	Relay      []byte `json:",omitempty"`
}

// The values of daemonRequest.Do. Repeating a request does no harm.
const (
	// doAttach takes over the volume's device, or attaches a new one.
	doAttach = "attach"
	// doAdopt takes over an existing device, but never attaches a new one.
	doAdopt = "adopt"
	// doRelease leaves the device to another process.
	doRelease = "release"
	// doDetach disconnects the device. The keeper does this itself. If it only released the device for the sender
	// to disconnect, another process could find the device unattended in between, and take it over again.
	doDetach = "detach"
	// doRelay starts the relay of a shared file system as a child of the keeper.
	doRelay = "relay"
)

const (
	// maxMessageBytes limits a request and an answer.
	maxMessageBytes = 4 * maxKeyBytes
	// responseTimeout is the timeout of a request. Work that the request has started continues after
	// the timeout.
	responseTimeout = 2 * time.Minute
	// releaseTime limits how long a sender waits for doRelease or doDetach, and the writing of any answer.
	releaseTime = 30 * time.Second
)

// deviceDaemonFiles returns the keeper's own files. Their base name, "_keeper", is not a valid volume name.
func deviceDaemonFiles(dir string) attachFiles { return attachFiles{dir, "_keeper"} }

// errNoDeviceDaemon means that no keeper runs, or that it ended before it answered.
var errNoDeviceDaemon = errors.New("the keeper does not run")

// send sends a request to the keeper of the folder dir, and returns its answer.
func (r daemonRequest) send(ctx context.Context, dir string) (View, error) {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	text, err := json.Marshal(r)
	if err != nil {
		return View{}, err
	}
	defer clear(text)
	var o attachOutcome
	var dialer net.Dialer
	nc, err := dialer.DialContext(ctx, "unix", deviceDaemonFiles(dir).path("sock"))
	if err == nil {
		defer nc.Close()
		defer context.AfterFunc(ctx, func() { nc.Close() })()
		if _, err = nc.Write(text); err == nil {
			err = nc.(*net.UnixConn).CloseWrite()
		}
		if err == nil {
			err = json.NewDecoder(io.LimitReader(nc, maxMessageBytes)).Decode(&o)
		}
	}
	switch {
	case err == nil:
		return o.result()
	case errors.Is(ctx.Err(), context.Canceled):
		return View{}, block.Errorf(block.Canceled, "interrupted")
	case ctx.Err() != nil:
		return View{}, errNotYet(dir, r.Volume)
	}
	// EINVAL: the path is too long for a socket, so no keeper can have been started there.
	for _, gone := range []error{fs.ErrNotExist, syscall.EINVAL, syscall.ECONNREFUSED, syscall.ECONNRESET,
		syscall.EPIPE, io.EOF, io.ErrUnexpectedEOF} {
		if errors.Is(err, gone) {
			return View{}, fmt.Errorf("%w: %v", errNoDeviceDaemon, err)
		}
	}
	return View{}, block.Wrap(block.Unavailable, err, "ask the keeper")
}

func errNotYet(dir, volume string) error {
	return block.Errorf(block.Unavailable, "the keeper is still busy with volume %s: see %s",
		volume, attachFiles{dir, volume}.path("log"))
}

// readRequest reads its input to EOF, and decodes it as one request.
func readRequest(from io.Reader) (r daemonRequest, err error) {
	text, err := io.ReadAll(io.LimitReader(from, maxMessageBytes))
	defer clear(text)
	if err == nil {
		d := json.NewDecoder(bytes.NewReader(text))
		d.DisallowUnknownFields()
		err = d.Decode(&r)
	}
	if err != nil {
		return r, block.Wrap(block.Invalid, err, "request to the keeper")
	}
	return r, nil
}

// release makes the keeper stop looking after the volume's device. If detach is true, the keeper also disconnects
// the device. release does nothing if no keeper has the volume.
func (f attachFiles) release(detach bool) error {
	r := daemonRequest{Do: doRelease, Volume: f.name}
	if detach {
		r.Do = doDetach
	}
	ctx, cancel := context.WithTimeout(context.Background(), releaseTime)
	defer cancel()
	if _, err := r.send(ctx, f.dir); !errors.Is(err, errNoDeviceDaemon) {
		return err
	}
	return nil
}
