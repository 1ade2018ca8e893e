package attach

import (
	"bytes"
	"context"
	"errors"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/nbd/attach"
)

// Encryption is the part of a View that only encrypted attachments have.
type Encryption struct {
	// EncryptedDevice is the NBD device, which has the LUKS header and the ciphertext.
	EncryptedDevice string `json:"encrypted_device,omitempty"`
	Encrypted       bool   `json:"encrypted"`
	// Locked means that the device with the plaintext is not ready for use.
	Locked bool `json:"locked,omitempty"`
	// MappedBytes is the volume's size, including the header, when the plaintext device was last resized.
	MappedBytes int64 `json:"mapped_bytes,omitempty"`
}

// ReachedBytes returns the volume size that View.Device has been resized to so far.
func (v View) ReachedBytes() int64 {
	if v.Encrypted {
		return v.MappedBytes
	}
	return v.Bytes
}

// runEncrypted wraps Device.Run for an encrypted volume. It unlocks the volume, calls ready, and from then on
// grows the dm-crypt mapping whenever the device grows. A device that cannot be unlocked is disconnected.
func (a *deviceAttachment) runEncrypted(ctx context.Context, d *attach.Device, ready func()) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	ran := make(chan error, 1)
	go func() { // cryptsetup's own requests need the device to stay connected
		defer stop()
		ran <- d.Run(running)
	}()
	s := d.Status()
	m := mappingOf(s)
	if a.view().Locked {
		if err := a.unlock(running, d, m); err != nil {
			stop()
			if ended := <-ran; errors.Is(ended, attach.ErrReplaced) {
				err = ended
			}
			if !m.covers(s.Index) {
				if why, _ := attach.InUse(s.Index); why != "" {
					return err // somebody has put something else on top of it
				}
			}
			if attach.IsConnected(s.Index, s.Backend) {
				err = errors.Join(err, attach.Disconnect(s.Index))
			}
			return errors.Join(err, m.remove(true), a.files.remove())
		}
		a.record(func(v *View) { v.Locked, v.MappedBytes = false, s.Bytes })
	}
	ready()
	a.follow(running, m)
	err := <-ran
	if err == nil || errors.Is(err, attach.ErrReplaced) {
		if err := m.remove(true); err != nil {
			a.log.Warn("cannot remove the mapping of a device that has ended", "device", m.path(), "err", err)
		}
	}
	return err
}

// unlock creates the dm-crypt mapping. It formats the volume first if isFresh says that this is needed. An earlier
// process may have been interrupted at any of these steps, and unlock copes with that.
func (a *deviceAttachment) unlock(ctx context.Context, d *attach.Device, m cryptMapping) error {
	connecting, cancel := context.WithTimeout(ctx, max(a.options.Wait, daemon.StartTime))
	defer cancel()
	err := daemon.AwaitReady(connecting, func(context.Context) error { // a device that was taken over connects again
		if s := d.Status(); s.Live == 0 {
			return block.Errorf(block.Unavailable, "volume %s cannot be unlocked without a gateway: %s", s.Export,
				s.Problem)
		}
		return nil
	})
	if err != nil {
		return err
	}
	c, err := d.Dial(ctx)
	if err != nil {
		return err
	}
	defer c.Abort()
	volume := a.cfg.Export
	fresh, err := isFresh(ctx, c, volume)
	if err != nil {
		return err
	}
	if others := c.Export().Others; fresh && others != "" {
		return block.Errorf(block.Busy, "volume %s is not formatted for encryption while %s uses it: detach it there",
			volume, others)
	}
	if !m.covers(d.Status().Index) {
		if !a.options.Key.Encrypt {
			return block.Errorf(block.Invalid,
				"volume %s was attached with --encrypt and is locked: attach it again with its key", volume)
		}
		key, err := a.readKey(ctx)
		if err != nil {
			return err
		}
		defer func() {
			if ctx.Err() == nil { // otherwise cryptsetup may still be reading it
				clear(key)
			}
		}()
		if fresh {
			if err := beginFormat(ctx, c, volume, key); err != nil {
				return err
			}
			a.log.Info("formatting an empty volume for encryption", "volume", volume)
			if err := luksFormat(ctx, d.Path(), key); err != nil {
				return err
			}
		}
		if err := checkHeader(ctx, d.Path(), volume); err != nil {
			return err
		}
		if err := m.open(ctx, d.Path(), key); errors.Is(err, errWrongKey) {
			return wrongKey(volume, key)
		} else if err != nil {
			return err
		}
	}
	if err := m.check(volume); err != nil {
		return err
	}
	if fresh {
		return m.finishFormat(ctx)
	}
	return nil
}

func (a *deviceAttachment) readKey(ctx context.Context) ([]byte, error) {
	if a.key != nil {
		return readKey(ctx, "the secret", bytes.NewReader(a.key))
	}
	return a.options.Key.read(ctx, a.cfg.Export, a.options.Stderr)
}

func wrongKey(volume string, key []byte) error {
	ends := "has none"
	if bytes.HasSuffix(key, []byte("\n")) {
		ends = "ends with one"
	}
	return block.Errorf(block.Denied,
		"the key does not unlock volume %s: a clone or snapshot has the key of its origin; a final newline counts, and this key %s",
		volume, ends)
}

// growAgain is how long to wait before retrying when a mapping could not be grown.
const growAgain = 10 * time.Second

// follow grows the mapping whenever its device has grown, until ctx ends.
func (a *deviceAttachment) follow(ctx context.Context, m cryptMapping) {
	for {
		var again <-chan time.Time
		changed := a.recorded
		if v := a.view(); v.Bytes > v.MappedBytes {
			if err := m.grow(ctx); err == nil {
				a.record(func(now *View) { now.MappedBytes = v.Bytes })
			} else if ctx.Err() == nil {
				a.log.Warn("cannot grow the device with its volume", "device", m.path(), "err", err)
				changed, again = nil, time.After(growAgain)
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-again:
		}
	}
}

// inUse returns why an attachment should not be ended, or "".
func (v View) inUse() (why string, err error) {
	if v.Encrypted && mappingOf(v.Status).covers(v.Index) {
		return attach.PathInUse(v.Device)
	}
	return attach.InUse(v.Index)
}

// closeTime is how long lockDevice retries while the mapping is open. Readers such as udev open it briefly after
// each change.
const closeTime = 3 * time.Second

// lockDevice removes the mapping of an attachment. If the mapping is open, the error is Busy; with force,
// the kernel removes it at the last close instead.
func lockDevice(v View, force bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), closeTime)
	defer cancel()
	err := daemon.AwaitReady(ctx, func(context.Context) error { return mappingOf(v.Status).remove(force) })
	if errors.Is(err, unix.EBUSY) {
		return errInUse(v, "open in some process")
	}
	return err
}
