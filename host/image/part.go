package image

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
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

func show(ctx context.Context, r *console.Remote, name string) (v *api.Volume, err error) {
	err = r.Call(ctx, "asking for "+name, func(ctx context.Context, rpc api.AdminClient) (err error) {
		v, err = rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name})
		return err
	})
	return v, err
}

// ByID calls do with the UUID of v, so that a rename meanwhile changes nothing (O4). Older gateways take only names
// in most requests. For them, it calls do again with the name that v has now.
func ByID(ctx context.Context, r *console.Remote, v *api.Volume, do func(volume string) error) error {
	err := do(v.Id)
	if errors.Is(err, block.NotFound) {
		if now, unknown := show(ctx, r, v.Id); unknown == nil {
			return do(now.Name)
		}
	}
	return err
}

// errTaken says that the new volume's name is in use. why may add something about that volume.
func (f *Filling) errTaken(name, why string) error {
	return block.Errorf(block.Exists, "there is a volume %s already%s, which stays as it is: choose another name%s",
		name, why, map[string]string{"restore": " with --name"}[f.What])
}

// prepare creates the volume that req describes, or finds the one that an interrupted run has left. That one may
// already have its final name.
func (f *Filling) prepare(ctx context.Context, r *console.Remote, name string,
	req *api.CreateVolumeRequest) (v *api.Volume, single bool, err error) {
	if v, err := show(ctx, r, name); err == nil {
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
	v, err = show(ctx, r, req.Name)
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
		fmt.Fprintf(r.Err, "firn: volume %s keeps its %d %s; `firn volume set %s replicas=%d` changes that afterwards\n",
			v.Name, v.Replicas, textfmt.Plural(int(v.Replicas), "replica"), name, req.Replicas)
	}
	return v, false, err
}

// create makes the volume. If it could not be written now, create refuses, and leaves no volume behind (O5).
func (f *Filling) create(ctx context.Context, r *console.Remote,
	req *api.CreateVolumeRequest) (v *api.Volume, single bool, err error) {
	up, all, err := CountNodes(ctx, r)
	if err != nil {
		return nil, false, err
	}
	replicas := int(req.Replicas)
	if replicas == 0 {
		replicas = mostReplicas(all)
	}
	if replicas <= all && up <= replicas/2 {
		return nil, false, f.errNodes(fmt.Sprintf("%d %s cannot be written", replicas,
			textfmt.Plural(replicas, "replica")), up, all)
	}
	v, single, err = cli.Create(ctx, r, req)
	switch {
	case errors.Is(err, block.Exists):
		return nil, false, block.Errorf(block.Exists,
			"there is a volume %s, which an interrupted %s may have left: add --resume to go on with it, or remove it (`firn volume rm %s`)",
			req.Name, f.What, req.Name)
	case errors.Is(err, block.Unavailable):
		// Only a volume that has never been ready is sure to be empty.
		left, unknown := show(ctx, r, req.Name)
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
	if err := r.Call(ctx, "removing "+v.Name, func(ctx context.Context, rpc api.AdminClient) error {
		_, err := rpc.RemoveVolume(ctx, &api.RemoveVolumeRequest{Name: v.Name, Id: v.Id})
		return err
	}); err != nil {
		return nil, false, block.Errorf(block.Unavailable, "%v. Remove the empty volume first (`firn volume rm %s`)",
			refusal, v.Name)
	}
	return nil, false, refusal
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

// CountNodes returns how many nodes run, and how many the cluster has.
func CountNodes(ctx context.Context, r *console.Remote) (up, all int, err error) {
	err = r.Call(ctx, "listing nodes", func(ctx context.Context, rpc api.AdminClient) error {
		nodes, err := rpc.ListNodes(ctx, &api.ListNodesRequest{})
		for _, n := range nodes.GetNodes() {
			if all++; n.Alive || n.Answered {
				up++
			}
		}
		return err
	})
	return up, all, err
}
