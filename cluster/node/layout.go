package node

import (
	"fmt"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
)

// refusesLayout answers a Fence whose layout is not the group's own (D3). The leader decides that before it proposes,
// since older builds would apply the command.
func (o *requestOp) refusesLayout() bool {
	rep, cmd := o.rep, &o.req.Command
	if cmd.Type != wire.CmdFence {
		return false
	}
	v, err := meta.DecodeVolume(meta.KV{Value: cmd.VolumeValue})
	if err != nil { // it may be of a newer build
		return false
	}
	if !rep.group.Current() { // the last Fence may not be applied yet
		o.refuse(wire.StatusBusy, "")
		return true
	}
	rec, has := rep.state.Record(cmd.Volume)
	if r := o.node.catalog.record(rep, &rec); !has || !r.Refutes(&v) {
		return false
	}
	o.refuse(wire.StatusInvalid, fmt.Sprintf(
		"group %d knows another layout or size of volume %q, so its record in etcd is damaged: try again in a few seconds, when the groups have corrected it",
		rep.key.Group, v.Name))
	return true
}
