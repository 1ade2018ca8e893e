package csi

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"

	"firn.io/firn/host/attach"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
)

// hostOps holds the node role's operations on its machine. Volumes are identified by their ids.
type hostOps interface {
	// Attach attaches a volume as a device, for this machine's exclusive use. With a key, the volume is encrypted.
	Attach(ctx context.Context, volume string, key []byte) (attach.View, error)
	// Adopt makes sure that a process keeps the device of a volume connected. The error has kind NotFound if the
	// volume has no device.
	Adopt(ctx context.Context, volume string) error
	// Find returns the device of a volume. The error has kind NotFound if there is none.
	Find(volume string) (attach.View, error)
	// Idle reports whether the machine is known to have neither devices nor shared file systems.
	Idle() bool
	// Unattended returns the devices that no process keeps connected.
	Unattended() ([]attach.View, error)
	// Detach disconnects the device of a volume, if there is one. The error has kind Busy if the device is in use.
	Detach(volume string) error

	// AddReader creates a reader, which is a read-only device on top of a volume's device, and returns its path.
	// The reader is for the pod whose target path is target.
	AddReader(volume, device, target string) (string, error)
	// Readers returns the devices that AddReader has made for a volume.
	Readers(volume string) ([]string, error)
	// GrowReaders grows a volume's readers to the size of the volume's device.
	GrowReaders(volume string) error
	// RemoveReader removes the volume's reader for target, if there is one.
	RemoveReader(volume, target string) error

	// Mount mounts a device, and makes a file system first if the device is empty.
	Mount(device, target, fileSystem string, options []string) error
	// MountShared mounts a shared file system at target. If it is already mounted there but its relay (the process
	// that connects the mount to the file server) has ended, MountShared starts a new relay.
	MountShared(ctx context.Context, name, target string) error
	// Bind makes source, a folder or a device, available at target, too.
	Bind(source, target string, readOnly bool) error
	// Unmount unmounts target, if something is mounted there.
	Unmount(target string) error
	// Mounted returns the source that is mounted at target, or "", and whether the mount is read-only. The
	// source of a file system is its device.
	Mounted(target string) (source string, readOnly bool, err error)
	// Slots returns the other paths at which source is mounted.
	Slots(source string) ([]string, error)
	// Grow grows the file system of a device to the size of the device.
	Grow(device, mountedAt string) error
	Usage(mountedAt string) ([]*csi.VolumeUsage, error)
}

// nodeService implements the service that attaches and mounts volumes on its machine. A volume's file
// system is mounted at its staging path. For a raw block volume, that path stays an empty folder.
// Each target path is a bind mount.
type nodeService struct {
	csi.UnimplementedNodeServer
	*driver
	host hostOps
	self *registration
}

// NodeGetCapabilities implements csi.NodeServer.
func (n *nodeService) NodeGetCapabilities(context.Context,
	*csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	out := &csi.NodeGetCapabilitiesResponse{}
	for _, t := range []csi.NodeServiceCapability_RPC_Type{
		csi.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME,
		csi.NodeServiceCapability_RPC_EXPAND_VOLUME,
		csi.NodeServiceCapability_RPC_GET_VOLUME_STATS,
		csi.NodeServiceCapability_RPC_GET_VOLUME_HEALTH,
		csi.NodeServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER,
	} {
		out.Capabilities = append(out.Capabilities, &csi.NodeServiceCapability{
			Type: &csi.NodeServiceCapability_Rpc{Rpc: &csi.NodeServiceCapability_RPC{Type: t}}})
	}
	return out, nil
}

// NodeGetInfo implements csi.NodeServer. The node id is the host name, because Firn also uses the host name to say
// which host has a volume.
func (n *nodeService) NodeGetInfo(ctx context.Context, _ *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	n.self.renew(ctx)
	// After an error, kubelet makes no more calls, so volumes that are here could not leave.
	if err := n.self.conflict(); err != nil && n.host.Idle() {
		return nil, err
	}
	return &csi.NodeGetInfoResponse{NodeId: n.self.request.Host, MaxVolumesPerNode: n.self.maxVolumes(),
		AccessibleTopology: n.topology()}, nil
}

// NodeStageVolume implements csi.NodeServer.
func (n *nodeService) NodeStageVolume(ctx context.Context,
	r *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	done := &csi.NodeStageVolumeResponse{}
	if err := n.self.conflict(); err != nil {
		return nil, err
	}
	if f, ok := dirOf(r.VolumeId); ok {
		return done, n.stageDir(ctx, r, f)
	}
	err := cmp.Or(missing("volume_id", r.VolumeId, "staging_target_path", r.StagingTargetPath),
		checkUse(r.VolumeCapability))
	if err != nil {
		return nil, err
	}
	key, err := keyOf(r.VolumeContext, r.Secrets)
	if err != nil {
		return nil, err
	}
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	if _, err := n.host.Find(r.VolumeId); errors.Is(err, block.NotFound) {
		// A device that was cut off blocks a new one until it is unmounted.
		if err := n.unstage(r.StagingTargetPath); err != nil {
			return nil, err
		}
	}
	d, err := n.host.Attach(ctx, r.VolumeId, key)
	if err != nil || r.VolumeCapability.GetBlock() != nil {
		return done, err
	}
	if was, _, err := n.host.Mounted(r.StagingTargetPath); was == d.Device || err != nil {
		return done, err
	} else if was != "" {
		return nil, block.Errorf(block.Exists, "%s has a mount of %s already: unstage that first",
			r.StagingTargetPath, was)
	}
	m := r.VolumeCapability.GetMount()
	options := slices.Clone(m.GetMountFlags())
	if r.VolumeCapability.AccessMode.Mode == csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY {
		options = append(options, "ro")
	}
	fileSystem := cmp.Or(m.GetFsType(), fileSystems[0])
	if err := n.host.Mount(d.Device, r.StagingTargetPath, fileSystem, options); err != nil {
		// Kubernetes may try another node next.
		return nil, errors.Join(err, n.host.Detach(r.VolumeId))
	}
	return done, nil
}

// NodeUnstageVolume implements csi.NodeServer.
func (n *nodeService) NodeUnstageVolume(_ context.Context,
	r *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	if err := missing("volume_id", r.VolumeId, "staging_target_path", r.StagingTargetPath); err != nil {
		return nil, err
	}
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	if err := n.unstage(r.StagingTargetPath); err != nil {
		return nil, err
	}
	return &csi.NodeUnstageVolumeResponse{}, n.host.Detach(r.VolumeId)
}

// unstage ends the mount at a staging path in all mount namespaces. A pod that mounts a parent of kubelet's
// folder, as monitoring agents do, has a private copy of the mount, which keeps the device busy. Linux ends such
// copies when their mount point is removed, so unstage replaces the empty folder.
func (n *nodeService) unstage(path string) error {
	if err := n.host.Unmount(path); err != nil {
		return err
	}
	st, err := os.Stat(path)
	if err != nil || unix.Rmdir(path) != nil {
		return nil // if a copy is left, detaching says that the device is in use
	}
	return os.Mkdir(path, st.Mode().Perm())
}

// NodePublishVolume implements csi.NodeServer.
func (n *nodeService) NodePublishVolume(_ context.Context,
	r *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	done := &csi.NodePublishVolumeResponse{}
	if f, ok := dirOf(r.VolumeId); ok {
		return done, n.publishDir(r, f)
	}
	err := cmp.Or(missing("volume_id", r.VolumeId, "target_path", r.TargetPath), checkUse(r.VolumeCapability))
	if err != nil {
		return nil, err
	}
	if r.StagingTargetPath == "" {
		return nil, block.Errorf(block.Busy, "the request has no staging_target_path: stage the volume first")
	}
	raw := r.VolumeCapability.GetBlock() != nil
	mode := r.VolumeCapability.AccessMode.Mode
	readOnly := r.Readonly || mode == csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	d, err := n.host.Find(r.VolumeId)
	if err != nil {
		return nil, err
	}
	source := r.StagingTargetPath
	if raw {
		source = d.Device
	} else if at, _, err := n.host.Mounted(source); err != nil || at != d.Device {
		return nil, cmp.Or(err,
			block.Errorf(block.Busy, "%s is not mounted at %s: stage the volume first", d.Device, source))
	}
	switch at, as, err := n.host.Mounted(r.TargetPath); {
	case err != nil:
		return nil, err
	case at != "" && (!raw && at != d.Device || as != readOnly):
		return nil, block.Errorf(block.Exists, "%s has another mount already: unpublish it first", r.TargetPath)
	case at != "":
		return done, nil
	}
	if mode == csi.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER {
		places, err := n.slots(r.VolumeId, source)
		if err != nil {
			return nil, err
		}
		if len(places) > 0 {
			return nil, block.Errorf(block.Busy, "the volume is for one pod only, and already in use at %s",
				strings.Join(places, ", "))
		}
	}
	if raw && readOnly {
		return done, n.publishReader(r.VolumeId, d.Device, r.TargetPath)
	}
	return done, n.host.Bind(source, r.TargetPath, readOnly)
}

// slots returns the paths at which pods have a volume. source is its device or its staging path.
func (n *nodeService) slots(volume, source string) (all []string, err error) {
	readers, err := n.host.Readers(volume)
	if err != nil {
		return nil, err
	}
	for _, source := range append(readers, source) {
		some, err := n.host.Slots(source)
		if err != nil {
			return nil, err
		}
		all = append(all, some...)
	}
	return all, nil
}

// publishReader publishes a raw block volume so that writes fail.
func (n *nodeService) publishReader(volume, device, target string) error {
	if err := n.host.RemoveReader(volume, target); err != nil { // an interrupted call may have left one
		return err
	}
	reader, err := n.host.AddReader(volume, device, target)
	if err != nil {
		return err
	}
	if err := n.host.Bind(reader, target, true); err != nil {
		// The loop device must outlast its mount, because another volume may get its number.
		if unmountErr := n.host.Unmount(target); unmountErr != nil {
			return errors.Join(err, unmountErr)
		}
		return errors.Join(err, n.host.RemoveReader(volume, target))
	}
	return nil
}

// NodeUnpublishVolume implements csi.NodeServer.
func (n *nodeService) NodeUnpublishVolume(_ context.Context,
	r *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	if err := missing("volume_id", r.VolumeId, "target_path", r.TargetPath); err != nil {
		return nil, err
	}
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	if err := n.host.Unmount(r.TargetPath); err != nil {
		return nil, err
	}
	if err := n.host.RemoveReader(r.VolumeId, r.TargetPath); err != nil {
		return nil, err
	}
	if err := os.Remove(r.TargetPath); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return &csi.NodeUnpublishVolumeResponse{}, nil
}

// at returns the device of a volume that is mounted at path. The error has kind NotFound if the volume is not
// mounted there. For a folder of a shared file system, which has no device, the View is empty.
func (n *nodeService) at(volume, path string) (d attach.View, err error) {
	if _, shared := dirOf(volume); !shared {
		if d, err = n.host.Find(volume); err != nil {
			return d, err
		}
	}
	at, _, err := n.host.Mounted(path)
	if err == nil && at == "" {
		err = block.Errorf(block.NotFound, "volume %s is not at %s", volume, path)
	}
	return d, err
}

// NodeGetVolumeStats implements csi.NodeServer.
func (n *nodeService) NodeGetVolumeStats(_ context.Context,
	r *csi.NodeGetVolumeStatsRequest) (*csi.NodeGetVolumeStatsResponse, error) {
	if err := missing("volume_id", r.VolumeId, "volume_path", r.VolumePath); err != nil {
		return nil, err
	}
	d, err := n.at(r.VolumeId, r.VolumePath)
	if err != nil {
		return nil, err
	}
	if isFile(r.VolumePath) {
		return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{
			{Unit: csi.VolumeUsage_BYTES, Total: d.Bytes}}}, nil
	}
	usage, err := n.host.Usage(r.VolumePath)
	return &csi.NodeGetVolumeStatsResponse{Usage: usage}, err
}

// isFile reports whether path has a raw block volume, and not a folder.
func isFile(path string) bool {
	st, err := os.Stat(path)
	return err == nil && !st.IsDir()
}

// growTime is how long a device may take to reach the new size after its volume has grown.
const growTime = 30 * time.Second

// NodeExpandVolume implements csi.NodeServer. The controller has already grown the volume. This call waits for the
// device to reach the new size, and then grows the file system or the read-only loop devices.
func (n *nodeService) NodeExpandVolume(ctx context.Context,
	r *csi.NodeExpandVolumeRequest) (*csi.NodeExpandVolumeResponse, error) {
	if err := missing("volume_id", r.VolumeId, "volume_path", r.VolumePath); err != nil {
		return nil, err
	}
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	if _, err := n.at(r.VolumeId, r.VolumePath); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, growTime)
	defer cancel()
	var d attach.View
	err = daemon.AwaitReady(ctx, func(context.Context) (err error) {
		d, err = n.host.Find(r.VolumeId)
		if err == nil && d.ReachedBytes() < r.CapacityRange.GetRequiredBytes() {
			err = block.Errorf(block.Unavailable, "%s has %d bytes, and should have %d: run `firn attach ls` on the node to see whether it is connected",
				d.Device, d.ReachedBytes(), r.CapacityRange.GetRequiredBytes())
		}
		return err
	})
	if err == nil && isFile(r.VolumePath) {
		err = n.host.GrowReaders(r.VolumeId)
	} else if err == nil {
		err = n.host.Grow(d.Device, r.VolumePath)
	}
	return &csi.NodeExpandVolumeResponse{CapacityBytes: d.Bytes}, err
}

// NodeGetVolumeHealth implements csi.NodeServer.
func (n *nodeService) NodeGetVolumeHealth(_ context.Context,
	r *csi.NodeGetVolumeHealthRequest) (*csi.NodeGetVolumeHealthResponse, error) {
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	health := &csi.VolumeHealth{VolumeId: r.VolumeId}
	if _, ok := dirOf(r.VolumeId); ok { // a shared folder: `firn health` checks the file servers
		return &csi.NodeGetVolumeHealthResponse{VolumeHealth: health}, nil
	}
	d, err := n.host.Find(r.VolumeId)
	if err != nil {
		return nil, err
	}
	switch {
	case !d.Kept:
		report(health, csi.VolumeHealthErrorType_DEGRADED, "ConnectionNotKept",
			"nobody replaces the connections of "+d.Device+" if they break: see the driver's log, or restart it")
	case d.Live == 0:
		report(health, csi.VolumeHealthErrorType_INACCESSIBLE, "NoGateway",
			"reads and writes wait, since no gateway can be reached: "+d.Problem)
	}
	return &csi.NodeGetVolumeHealthResponse{VolumeHealth: health}, nil
}

const (
	// atOnce is how many devices are taken over concurrently.
	atOnce = 4
	// deviceDaemonCheck is how often keepDevices looks for devices whose keeper has ended.
	deviceDaemonCheck = 2 * time.Second
)

// keepDevices takes over, in the background, devices that have lost the process that kept them connected. At first
// these are the devices of an earlier driver, whose processes ended with its container. Later they are the devices
// of a keeper that has exited. Until it is taken over, a device works, but its lost connections are not replaced.
func (n *nodeService) keepDevices() (stop func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	var tasks sync.WaitGroup
	tasks.Go(func() { n.keepShared(ctx) })
	tasks.Go(func() {
		tick := time.NewTicker(deviceDaemonCheck)
		defer tick.Stop()
		var failed map[string]bool // nil until the devices have been listed once
		for warned := false; ctx.Err() == nil; {
			all, err := n.host.Unattended()
			if err == nil {
				failed = n.adopt(ctx, all, failed)
			} else if !warned {
				n.log.Warn("cannot tell which devices have lost their process; still trying", "err", err)
			}
			warned = err != nil
			select {
			case <-ctx.Done():
			case <-tick.C:
			}
		}
	})
	return func(context.Context) error {
		cancel()
		tasks.Wait()
		return nil
	}
}

// adopt takes over the exclusive devices that no process keeps connected, and returns the volumes for which that
// failed. The parameter "before" is the previous call's result, or nil on the first call. The first call also
// takes devices that had their own process, as under older drivers. Later calls take only the keeper's devices and
// earlier failures: any other device belongs to a user's `firn attach`.
func (n *nodeService) adopt(ctx context.Context, all []attach.View, before map[string]bool) (failed map[string]bool) {
	left := make(chan string, len(all))
	for _, d := range all {
		if !d.Kept && d.Exclusive && (d.DeviceDaemon || before == nil || before[d.Export]) {
			left <- d.Export
		}
	}
	close(left)
	failed = map[string]bool{}
	var mu sync.Mutex
	var tasks sync.WaitGroup
	for range atOnce {
		tasks.Go(func() {
			for volume := range left {
				err := n.host.Adopt(ctx, volume)
				if err == nil || errors.Is(err, block.NotFound) || ctx.Err() != nil {
					continue
				}
				if !before[volume] {
					n.log.Warn("cannot take over a device: its lost connections are not replaced; still trying",
						"uuid", volume, "err", err)
				}
				mu.Lock()
				failed[volume] = true
				mu.Unlock()
			}
		})
	}
	tasks.Wait()
	return failed
}
