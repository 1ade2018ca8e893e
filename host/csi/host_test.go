package csi

import (
	"context"
	"os"
	"sync"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/host/attach"
	"firn.io/firn/internal/block"
)

// fakeHost remembers devices and mounts. It touches only the paths that it is given.
type fakeHost struct {
	// bytes returns the size of a volume.
	bytes func(id string) (int64, error)

	mu      sync.Mutex
	devices map[string]attach.View
	mounts  map[string]fakeMount // by target
	grown   map[string]int64     // by device
}

type fakeMount struct {
	source   string
	readOnly bool
}

func newFakeHost(bytes func(string) (int64, error)) *fakeHost {
	return &fakeHost{bytes: bytes, devices: map[string]attach.View{}, mounts: map[string]fakeMount{},
		grown: map[string]int64{}}
}

// MountShared is left to TestCSIShared, in a guest.
func (h *fakeHost) MountShared(context.Context, string, string) error { return block.Unsupported }

func (h *fakeHost) Attach(_ context.Context, volume string, _ []byte) (v attach.View, err error) {
	if _, err = h.bytes(volume); err != nil {
		return v, err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	v.Export, v.Device, v.Kept, v.Live = volume, "/dev/null", true, 1
	h.devices[volume] = v
	return v, nil
}

func (h *fakeHost) Adopt(context.Context, string) error { return nil }

// Read-only raw block volumes are left to TestCSI, in a guest.
func (h *fakeHost) AddReader(_, device, _ string) (string, error) { return device, nil }
func (h *fakeHost) Readers(string) ([]string, error)              { return nil, nil }
func (h *fakeHost) GrowReaders(string) error                      { return nil }
func (h *fakeHost) RemoveReader(_, _ string) error                { return nil }

func (h *fakeHost) Find(volume string) (attach.View, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	v, ok := h.devices[volume]
	if !ok {
		return v, block.Errorf(block.NotFound, "volume %s is not attached", volume)
	}
	var err error
	v.Bytes, err = h.bytes(volume)
	return v, err
}

func (h *fakeHost) Unattended() (all []attach.View, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, v := range h.devices {
		if !v.Kept {
			all = append(all, v)
		}
	}
	return all, nil
}

func (h *fakeHost) Idle() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.devices) == 0
}

func (h *fakeHost) Detach(volume string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.devices, volume)
	return nil
}

func (h *fakeHost) put(target string, m fakeMount) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.mounts[target] = m
}

func (h *fakeHost) Mount(device, target, _ string, _ []string) error {
	h.put(target, fakeMount{device, false})
	return nil
}

func (h *fakeHost) Bind(source, target string, readOnly bool) error {
	h.put(target, fakeMount{source, readOnly})
	if source == "/dev/null" {
		return os.WriteFile(target, nil, 0o600)
	}
	return os.Mkdir(target, 0o700)
}

func (h *fakeHost) Unmount(target string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.mounts, target)
	return nil
}

func (h *fakeHost) Mounted(target string) (source string, readOnly bool, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	m := h.mounts[target]
	if under, ok := h.mounts[m.source]; ok {
		return under.source, m.readOnly, nil
	}
	return m.source, m.readOnly, nil
}

func (h *fakeHost) Slots(source string) (all []string, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for target, m := range h.mounts {
		if m.source == source {
			all = append(all, target)
		}
	}
	return all, nil
}

func (h *fakeHost) Grow(device, _ string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.grown[device]++
	return nil
}

func (h *fakeHost) Usage(string) ([]*csi.VolumeUsage, error) {
	return []*csi.VolumeUsage{{Unit: csi.VolumeUsage_BYTES, Total: 1}}, nil
}
