package device

import (
	"log/slog"
	"sync"
	"time"

	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/rawfs"
)

// noteInterval limits the age of a copy that can pass for its disk after a crash.
const noteInterval = time.Minute

// keeper renews the note of one device. Each device has its own, so one that hangs delays no other.
type keeper struct {
	notes notes
	name  string
	dev   vfs.Device
	fs    *rawfs.FS
	log   *slog.Logger
	stop  func() // waits for the keeper's goroutine

	mu     sync.Mutex // held while the note is renewed
	warned bool
}

func keep(n notes, name string, dev vfs.Device, fs *rawfs.FS, log *slog.Logger) *keeper {
	var running sync.WaitGroup
	quit := make(chan struct{})
	k := &keeper{notes: n, name: name, dev: dev, fs: fs, log: log}
	k.stop = sync.OnceFunc(func() { close(quit); running.Wait() })
	running.Go(func() {
		for {
			select {
			case <-quit:
				return
			case <-time.After(noteInterval):
				k.remember()
			}
		}
	})
	return k
}

func (k *keeper) remember() {
	k.mu.Lock()
	defer k.mu.Unlock()
	err := k.renew()
	if err != nil && !k.warned {
		k.log.Warn("cannot renew the note about a device: it may not be found under another name, or told from a copy",
			"folder", k.name, "err", err)
	}
	k.warned = err != nil
}

// renew writes the device before the note, which must never be ahead of it.
func (k *keeper) renew() error {
	if !k.fs.Status().Active {
		return nil
	}
	size, err := k.dev.Size()
	if err == nil {
		err = k.fs.Advance()
	}
	if err != nil {
		return err
	}
	st := k.fs.Status()
	return k.notes.write(k.name, note{ID: st.ID, Sequence: st.Sequence, Size: size})
}
