package csi

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/host/nfs"
	"firn.io/firn/internal/block"
)

// sharedKey is the parameter of a StorageClass that names a shared file system. Each volume of such a
// class is a folder there, with the id FILESYSTEM/FOLDER, and any number of nodes can use it. A node
// mounts the whole file system at the staging path, and binds the folder to each target path.
const sharedKey = "shared"

// dirOf returns the folder with that volume id, and reports whether the id is that of a folder.
func dirOf(id string) (f nfs.Dir, ok bool) {
	f.FileSystem, f.Name, ok = strings.Cut(id, "/")
	return f, ok && f.Check() == nil
}

// checkShared returns an error of kind Invalid if a folder cannot be used in one of these ways.
func checkShared(all ...*csi.VolumeCapability) error {
	if len(all) == 0 {
		return checkUses(all)
	}
	for _, c := range all {
		if c.GetMount() == nil || len(c.GetMount().MountFlags) > 0 {
			return block.Errorf(block.Invalid,
				"a folder of a shared file system needs volumeMode Filesystem, and takes no mountOptions")
		}
	}
	return nil
}

// createDir is CreateVolume for a shared class. The size is not enforced.
func (c *controllerService) createDir(ctx context.Context, r *csi.CreateVolumeRequest) (*csi.CreateVolumeResponse,
	error) {
	f := nfs.Dir{FileSystem: r.Parameters[sharedKey], Name: nameFor(r.Name)}
	if err := cmp.Or(missing("name", r.Name), checkShared(r.VolumeCapabilities...), c.reaches(r)); err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(r.VolumeCapabilities, func(c *csi.VolumeCapability) bool {
		return strings.HasPrefix(c.GetAccessMode().GetMode().String(), "MULTI_NODE")
	}) {
		return nil, block.Errorf(block.Invalid,
			"a class with %q cannot keep a lost node from writing: request ReadWriteMany, or use another class",
			sharedKey)
	}
	if len(own(r.Parameters))+len(own(r.MutableParameters)) > 1 || r.VolumeContentSource != nil {
		return nil, block.Errorf(block.Invalid,
			"a class with %q takes no other parameter, and its claims no dataSource: `firn volume set %s.fs` has the settings",
			sharedKey, f.FileSystem)
	}
	if err := f.Make(ctx, c.remote); err != nil {
		return nil, err
	}
	return &csi.CreateVolumeResponse{Volume: c.withTopology(f.FileSystem+"/"+f.Name,
		r.CapacityRange.GetRequiredBytes())}, nil
}

// deleteDir is DeleteVolume for a folder. It also succeeds if the whole file system has been removed, since the
// folder is then gone too.
func (c *controllerService) deleteDir(ctx context.Context, f nfs.Dir) error {
	if err := f.Remove(ctx, c.remote); err != nil && block.KindOf(err) != block.NotFound {
		return err
	}
	return nil
}

// sharedCapacity is GetCapacity for a shared class. The capacity is 0 while no machine serves the file system.
func (c *controllerService) sharedCapacity(ctx context.Context, name string) (*csi.GetCapacityResponse, error) {
	f, err := nfs.Show(ctx, c.remote, name)
	if err != nil {
		return nil, err
	}
	return &csi.GetCapacityResponse{AvailableCapacity: f.Serving().GetFreeBytes()}, nil
}

func (n *nodeService) stageDir(ctx context.Context, r *csi.NodeStageVolumeRequest, f nfs.Dir) error {
	if err := cmp.Or(missing("staging_target_path", r.StagingTargetPath), checkShared(r.VolumeCapability)); err != nil {
		return err
	}
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return err
	}
	defer end()
	return n.host.MountShared(ctx, f.FileSystem, r.StagingTargetPath)
}

func (n *nodeService) publishDir(r *csi.NodePublishVolumeRequest, f nfs.Dir) error {
	if err := cmp.Or(missing("target_path", r.TargetPath), checkShared(r.VolumeCapability)); err != nil {
		return err
	}
	end, err := n.begin("volume " + r.VolumeId)
	if err != nil {
		return err
	}
	defer end()
	if all, err := nfs.Mounts(); err != nil {
		return err
	} else if staging, _ := filepath.EvalSymlinks(r.StagingTargetPath); all[staging] != f.FileSystem {
		return block.Errorf(block.Busy, "%s is not mounted at %q: stage the volume first", f.FileSystem,
			r.StagingTargetPath)
	}
	if at, _, err := n.host.Mounted(r.TargetPath); at != "" || err != nil {
		return err
	}
	source := filepath.Join(r.StagingTargetPath, f.Name)
	if st, err := os.Lstat(source); err != nil || !st.IsDir() { // a link could lead to any folder of this node
		return block.Errorf(block.NotFound, "file system %s has no folder %s", f.FileSystem, f.Name)
	}
	return n.host.Bind(source, r.TargetPath, r.Readonly || onlyReads(r.VolumeCapability))
}

func onlyReads(c *csi.VolumeCapability) bool {
	mode := c.GetAccessMode().GetMode()
	return mode == csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY ||
		mode == csi.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY
}

// relayCheck is how often keepShared looks for mounts without a relay.
const relayCheck = 2 * time.Second

// keepShared starts a new relay for each staged file system that has none, until ctx ends. A relay is the process
// that connects a mount to the file server. Relays die with the keeper's container, and the pods' I/O waits until
// there is a new one.
func (n *nodeService) keepShared(ctx context.Context) {
	tick := time.NewTicker(relayCheck)
	defer tick.Stop()
	for failed := false; ctx.Err() == nil; {
		all, err := nfs.Mounts()
		for dir, name := range all {
			// kubelet's staging paths contain the driver's name, so this selects this driver's mounts.
			if strings.Contains(dir, "/"+n.name+"/") && nfs.LacksRelay(dir) {
				err = errors.Join(err, n.host.MountShared(ctx, name, dir))
			}
		}
		if err != nil && !failed && ctx.Err() == nil {
			n.log.Warn("cannot take up a shared file system: its pods wait; still trying", "err", err)
		}
		failed = err != nil
		select {
		case <-ctx.Done():
		case <-tick.C:
		}
	}
}
