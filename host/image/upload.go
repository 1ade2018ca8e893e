package image

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

const (
	maxUploads = 4
	// undoTime is how long a failed upload tries to delete its volume. After that, it is tried every sweepEvery.
	undoTime   = 20 * time.Second
	undoPause  = 50 * time.Millisecond
	sweepEvery = 2 * time.Second
)

// The files in the folder of an upload.
const (
	// noteFile has the UUID of the unfinished volume. It is empty while that is being created.
	noteFile  = "volume"
	spoolFile = "image"
)

// Upload is a disk image that arrives over the network.
type Upload struct {
	// Body has Bytes bytes. Its Close must interrupt a Read.
	Body  io.ReadCloser
	Bytes int64
	// Format is raw, qcow2, or empty to go by the content.
	Format   string
	Template bool
	// Volume describes the new volume, except for its size.
	Volume *api.CreateVolumeRequest
}

// Uploads makes volumes from uploads, and deletes those that stay unfinished.
//
// The proof for deleting is a note on the gateway's disk. A mark in the catalog would come back with a restored etcd,
// and condemn a volume that was finished long ago.
type Uploads struct {
	dir     string
	own     Remote
	log     *slog.Logger
	slots   chan struct{}
	life    context.Context
	end     context.CancelFunc
	running sync.WaitGroup

	mu sync.Mutex
	// held has the folders that are in use, each with a channel that is closed afterwards.
	held map[string]chan struct{}
}

// OpenUploads begins to clear up what an earlier process has left in dir. own writes and deletes the volumes that
// callers have created.
func OpenUploads(dir string, own Remote, log *slog.Logger) *Uploads {
	u := &Uploads{dir: dir, own: own, log: log, slots: make(chan struct{}, maxUploads),
		held: map[string]chan struct{}{}}
	u.life, u.end = context.WithCancel(context.Background())
	u.running.Go(u.sweep)
	return u
}

// Close interrupts all uploads, and waits for them.
func (u *Uploads) Close() {
	u.mu.Lock()
	u.end()
	u.mu.Unlock()
	u.running.Wait()
}

var errStopping = block.Errorf(block.Unavailable, "the gateway is stopping: send the image again later")

// hold reserves the folder of a volume's upload, and waits for it at most that long.
func (u *Uploads) hold(name string, wait time.Duration) (dir string, release func(), err error) {
	dir = filepath.Join(u.dir, strings.ToLower(name))
	for timeout := time.After(wait); ; {
		u.mu.Lock()
		free, stopping := u.held[dir], u.life.Err() != nil
		if free == nil && !stopping {
			u.held[dir] = make(chan struct{})
			u.running.Add(1)
		}
		u.mu.Unlock()
		switch {
		case stopping:
			return "", nil, errStopping
		case free == nil:
			return dir, func() {
				u.mu.Lock()
				defer u.mu.Unlock()
				close(u.held[dir])
				delete(u.held, dir)
				u.running.Done()
			}, nil
		}
		select {
		case <-free:
		case <-timeout:
			return "", nil, block.Errorf(block.Exists,
				"another upload makes the volume %s: choose another name, or see `firn job ls`", name)
		}
	}
}

// Receive makes a volume from an upload. The caller's client creates and names it, and so needs the right to.
func (u *Uploads) Receive(ctx context.Context, caller *client.Client, up Upload) (*api.Volume, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(u.life, cancel)()
	f, r, name := &Filling{What: "import", From: "upload", Template: up.Template}, u.own, up.Volume.Name
	r.Client = caller
	if err := f.Check(name); err != nil {
		return nil, err
	}
	if err := f.CanCreate(ctx, r, up.Volume); err != nil {
		return nil, err
	}
	from, err := openUpload(ctx, up)
	if err != nil {
		return nil, err
	}
	dir, release, err := u.hold(name, undoTime)
	if err != nil {
		return nil, err
	}
	defer release()
	select {
	case u.slots <- struct{}{}:
		defer func() { <-u.slots }()
	default:
		return nil, block.Errorf(block.Busy,
			"this gateway takes %d uploads at a time: wait for one to end (`firn job ls`)", maxUploads)
	}
	if err := u.undoSoon(dir); err != nil {
		return nil, block.Wrap(block.KindOf(err), err, "an earlier upload of %s is not yet cleared up", name)
	}
	v, err := u.receive(ctx, f, r, from, dir, up.Volume)
	if err == nil {
		return v, forget(dir)
	}
	if left := u.undoSoon(dir); left != nil {
		u.log.Warn("the volume of a failed upload is deleted later", "volume", PartName(name), "err", left)
	}
	if u.life.Err() != nil {
		err = errStopping
	}
	return nil, err
}

// createNoted creates the unfinished volume. From before it exists, dir has a note of it.
func (f *Filling) createNoted(ctx context.Context, r Remote, dir string,
	req *api.CreateVolumeRequest) (*api.Volume, error) {
	if _, err := r.Volume(ctx, req.Name); err == nil {
		return nil, block.Errorf(block.Exists,
			"there is a volume %s, and the upload needs that name for a while: choose another name, or remove that volume if nothing fills it (`firn job ls`)",
			req.Name)
	} else if !errors.Is(err, block.NotFound) {
		return nil, err
	}
	if err := note(dir, ""); err != nil {
		return nil, err
	}
	v, _, err := f.create(ctx, r, req)
	if err == nil {
		return v, note(dir, v.Id)
	}
	if kind := block.KindOf(err); kind != block.Unavailable && kind != block.Canceled && kind != block.Internal {
		err = cmp.Or(forget(dir), err) // a volume of that name is somebody else's
	}
	return nil, err
}

func (u *Uploads) receive(ctx context.Context, f *Filling, r Remote, body *uploadSource, dir string,
	req *api.CreateVolumeRequest) (*api.Volume, error) {
	name := req.Name
	req.SizeBytes, req.BlockSize = body.diskBytes, cmp.Or(req.BlockSize, 512)
	asPart(req)
	// If a caller that leaves ended this call, the volume could appear after undo has looked for it.
	creating, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(u.life, cancel)()
	v, err := f.createNoted(creating, r, dir, req)
	if err != nil {
		return nil, err
	}
	job := &api.Job{Kind: f.What, Volume: name, VolumeId: v.Id, Target: f.From}
	err = r.Track(ctx, job, func(ctx context.Context, r Remote) (err error) {
		if err := body.copyTo(ctx, f, r, v, filepath.Join(dir, spoolFile)); err != nil {
			return err
		}
		if err := f.settle(ctx, r, v); err != nil {
			return err
		}
		if v, err = f.rename(ctx, r, v, name); err == nil {
			v.Template = f.Template
		}
		return err
	})
	return v, err
}

func note(dir, id string) error {
	err := cmp.Or(os.MkdirAll(dir, 0o700), syncDir(filepath.Dir(dir)), syncDir(filepath.Dir(filepath.Dir(dir))),
		vfs.WriteFileAtomic(vfs.NewOS(), filepath.Join(dir, noteFile), []byte(id)))
	if vfs.IsNoSpace(err) {
		return errNoSpool
	}
	return err
}

func forget(dir string) error { return cmp.Or(os.RemoveAll(dir), syncDir(filepath.Dir(dir))) }

// undo deletes the folder of an upload that is not running, and its volume unless somebody has taken that over.
func (u *Uploads) undo(ctx context.Context, dir string) error {
	_ = os.Remove(filepath.Join(dir, spoolFile)) // at once, since the rest needs etcd
	id, err := os.ReadFile(filepath.Join(dir, noteFile))
	if errors.Is(err, fs.ErrNotExist) {
		return os.RemoveAll(dir)
	} else if err != nil {
		return err
	}
	v, err := u.own.Volume(ctx, PartName(filepath.Base(dir)))
	// Without a UUID, only a volume that was never attached is sure to hold nobody's data.
	if err == nil && v.Unfinished && (v.Id == string(id) || len(id) == 0 && v.Epoch == 0) &&
		(v.Snapshots == 0 || v.Snapshots == 1 && v.Template) {
		_, err = u.own.Client.Admin.RemoveVolume(ctx, &api.RemoveVolumeRequest{Name: v.Name, Id: v.Id})
		if err == nil {
			u.log.Info("deleted the volume of an upload that did not finish", "volume", v.Name)
		}
	}
	if err != nil && !errors.Is(err, block.NotFound) {
		return err
	}
	return forget(dir)
}

// undoSoon is undo, and waits for the upload's last writes to end.
func (u *Uploads) undoSoon(dir string) error {
	ctx, cancel := context.WithTimeout(u.life, undoTime)
	defer cancel()
	for {
		err := u.undo(ctx, dir)
		if !errors.Is(err, block.Busy) {
			return err
		}
		select {
		case <-time.After(undoPause):
		case <-ctx.Done():
			return err
		}
	}
}

func (u *Uploads) sweep() {
	for {
		left, _ := os.ReadDir(u.dir) // it is missing before the first upload
		for _, one := range left {
			if dir, release, err := u.hold(one.Name(), 0); err == nil {
				if err := u.undo(u.life, dir); err != nil {
					u.log.Debug("cannot yet clear up after an upload", "volume", one.Name(), "err", err)
				}
				release()
			}
		}
		select {
		case <-time.After(sweepEvery):
		case <-u.life.Done():
			return
		}
	}
}
