package image

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
)

// PartEnd is the name suffix of an incomplete volume or file.
const PartEnd = ".part"

// PartName returns the name that a new volume has until it is complete. If name leaves no room for PartEnd, its end
// is replaced by a hash of all of it.
func PartName(name string) string {
	if len(name)+len(PartEnd) <= meta.MaxVolumeName {
		return name + PartEnd
	}
	end := fmt.Sprintf("-%08x%s", block.CRC([]byte(strings.ToLower(name))), PartEnd)
	return strings.TrimRight(name[:meta.MaxVolumeName-len(end)], ".") + end
}

// asPart makes req create an unfinished volume of whole blocks.
func asPart(req *api.CreateVolumeRequest) {
	req.Name, req.Unfinished = PartName(req.Name), true
	if rest := req.SizeBytes % max(1, int64(req.BlockSize)); rest > 0 {
		req.SizeBytes += int64(req.BlockSize) - rest
	}
}

// errTaken says that the new volume's name is in use. why may add something about that volume.
func (f *Filling) errTaken(name, why string) error {
	return block.Errorf(block.Exists, "there is a volume %s already%s, which stays as it is: choose another name%s",
		name, why, map[string]string{"restore": " with --name"}[f.What])
}

// prepare creates the volume that req describes, or finds the one that an interrupted run has left. That one may
// already have its final name. It need not be marked as unfinished, since older gateways set no mark.
func (f *Filling) prepare(ctx context.Context, r Remote, name string,
	req *api.CreateVolumeRequest) (v *api.Volume, single bool, err error) {
	if v, err := r.Volume(ctx, name); err == nil {
		if !f.Resume || v.Clients > 0 || v.SizeBytes != req.SizeBytes || v.Id == f.Original {
			return nil, false, f.errTaken(name, "")
		}
		return v, false, nil
	} else if !errors.Is(err, block.NotFound) {
		return nil, false, err
	}
	if !f.Resume {
		return f.create(ctx, r, req)
	}
	v, err = r.Volume(ctx, req.Name)
	switch {
	case errors.Is(err, block.NotFound):
		err = block.Errorf(block.NotFound, "there is no volume %s to go on with: leave --resume out", req.Name)
	case err != nil:
	case v.Clients > 0:
		err = block.Errorf(block.Busy, "volume %s has a client: the %s may be running still", req.Name, f.What)
	case v.SizeBytes != req.SizeBytes:
		err = block.Errorf(block.Invalid,
			"volume %s has %d bytes, and this %s needs %d: it is from another one; remove it (`firn volume rm %s`), and leave --resume out",
			req.Name, v.SizeBytes, f.What, req.SizeBytes, req.Name)
	case req.Replicas != 0 && req.Replicas != v.Replicas:
		r.Warnf("volume %s keeps its %d %s; `firn volume set %s replicas=%d` changes that afterwards",
			v.Name, v.Replicas, textfmt.Plural(int(v.Replicas), "replica"), name, req.Replicas)
	}
	return v, false, err
}

// CanCreate returns an error if the name of a new volume is taken, or if the volume could not be written now.
func (f *Filling) CanCreate(ctx context.Context, r Remote, req *api.CreateVolumeRequest) error {
	if _, err := r.Volume(ctx, req.Name); err == nil {
		return f.errTaken(req.Name, "")
	} else if !errors.Is(err, block.NotFound) {
		return err
	}
	_, _, err := f.checkNodes(ctx, r, req)
	return err
}

// checkNodes counts the nodes, and fails if too few are up for a new volume.
func (f *Filling) checkNodes(ctx context.Context, r Remote, req *api.CreateVolumeRequest) (up, all int, err error) {
	up, all, err = CountNodes(ctx, r)
	if err != nil {
		return 0, 0, err
	}
	replicas := int(req.Replicas)
	if replicas == 0 {
		replicas = mostReplicas(all)
	}
	if replicas <= all && up <= replicas/2 {
		return up, all, f.errNodes(fmt.Sprintf("%d %s cannot be written", replicas,
			textfmt.Plural(replicas, "replica")), up, all)
	}
	return up, all, nil
}

// create makes the volume. If it could not be written now, create refuses, and leaves no volume behind (O5).
func (f *Filling) create(ctx context.Context, r Remote,
	req *api.CreateVolumeRequest) (v *api.Volume, single bool, err error) {
	up, all, err := f.checkNodes(ctx, r, req)
	if err != nil {
		return nil, false, err
	}
	err = r.Waiting(ctx, "creating "+req.Name, func(ctx context.Context) (err error) {
		v, single, err = r.Client.CreateVolume(ctx, req)
		return err
	})
	if v.GetWaits() != "" {
		r.Warnf("volume %s is there, but reads and writes wait: %s. They resume by themselves once that is repaired",
			v.Name, v.Waits)
	}
	switch {
	case errors.Is(err, block.Exists):
		return nil, false, f.errLeft(ctx, r, req.Name)
	case errors.Is(err, block.Unavailable):
		// Only a volume that has never been ready is sure to be empty.
		left, unknown := r.Volume(ctx, req.Name)
		if unknown != nil || left.State != string(meta.Creating) || left.Waits == "" {
			return nil, false, err
		}
		v = left
	case err != nil || v.Waits == "":
		return v, single, err
	}
	if nowUp, nowAll, unknown := CountNodes(ctx, r); unknown == nil {
		up, all = nowUp, nowAll
	}
	if err == nil && up == all { // the groups only elect their leaders
		return v, single, nil
	}
	refusal := f.errNodes("the volume could not be written ("+v.Waits+")", up, all)
	if _, err := progress.Call(ctx, r, "removing "+v.Name, r.Client.Admin.RemoveVolume,
		&api.RemoveVolumeRequest{Name: v.Name, Id: v.Id}); err != nil {
		return nil, false, block.Errorf(block.Unavailable, "%v. Remove the empty volume first (`firn volume rm %s`)",
			refusal, v.Name)
	}
	return nil, false, refusal
}

// errLeft says that there is a volume under the name that the new one has until it is complete.
func (f *Filling) errLeft(ctx context.Context, r Remote, part string) error {
	if v, err := r.Volume(ctx, part); err == nil && !v.Unfinished {
		return block.Errorf(block.Exists,
			"there is a volume %s, which is not marked as unfinished, and the %s needs that name for a while: rename it (`firn volume rename %[1]s NAME`). If an interrupted %[2]s of an older release has left it, add --resume",
			part, f.What)
	}
	return block.Errorf(block.Exists,
		"there is a volume %s, which an interrupted %s may have left: add --resume to go on with it, or remove it (`firn volume rm %[1]s`)",
		part, f.What)
}

// mostReplicas returns the default number of replicas for that many nodes.
func mostReplicas(nodes int) int {
	if nodes >= 3 {
		return 3
	}
	return 1
}

// errNodes explains why the work was not begun.
func (f *Filling) errNodes(why string, up, all int) error {
	advice := "`firn health` says what is missing"
	if up < all {
		advice = "start the others, and repeat the command"
	}
	if up > 0 && up < all {
		advice += fmt.Sprintf(", or add --replicas %d; `firn volume set` adds replicas later", mostReplicas(up))
	}
	return block.Errorf(block.Unavailable, "%s, so the %s has not begun. %d of %d nodes are up: %s", why, f.What, up,
		all, advice)
}

// inheritAccess makes sure that v, which is about to be filled from origin, is closed if the origin is. origin
// may be nil.
func inheritAccess(ctx context.Context, r Remote, v *api.Volume, origin *api.Origin) error {
	if origin == nil || v.Closed {
		return nil
	}
	_, err := progress.Call(ctx, r, "closing "+v.Name, r.Client.ISCSI.InheritAccess,
		&api.InheritAccessRequest{VolumeId: v.Id, Origin: origin})
	if !errors.Is(err, block.Unsupported) {
		return err
	}
	if origin.Closed { // getting the data back matters more than waiting for an upgrade
		r.Warnf("the source is closed, but this gateway is too old to close the copy: with automatic iSCSI targets, everybody can read it until `firn iscsi lun add TARGET %s`",
			v.Name)
	}
	return nil
}
