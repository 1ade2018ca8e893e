package node

import (
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// serveRescue answers a request of `firn rescue` (C6). None of them needs etcd.
func (n *Node) serveRescue(q *wire.Request) wire.Response {
	s, rep := wire.Survey{Era: n.era.saved}, n.replicas[q.Group]
	switch {
	case q.Kind == wire.ReqReplicas:
		for _, rep := range n.sorted() {
			if rep.key.Group > q.Group && len(s.Replicas) < wire.MaxSurveyItems && rep.survives() {
				s.Replicas = append(s.Replicas, rep.survey())
			}
		}
	case rep == nil || rep.group == nil || n.stopping:
		return wire.Response{Status: wire.StatusNotReady, Text: "its replica is not open"}
	case q.Kind == wire.ReqVolumes:
		s.Volumes = rep.surveyVolumes(q.Volume)
	case s.Era == 0 || q.Epoch != s.Era.FirstEpoch():
		return wire.Response{Status: wire.StatusNotReady, Text: "it is in another era"}
	default:
		if err := rep.force(q.Token.RaftIndex(), q.Keep, q.Epoch); err != nil {
			return wire.Response{Status: wire.StatusNotReady, Text: err.Error()}
		}
	}
	return wire.Response{Status: wire.StatusOK, Health: wire.EncodeSurvey(s)}
}

// survives reports whether the replica has a state from which its group could go on.
func (rep *replica) survives() bool {
	_, mixed := rep.state.Installing()
	intact := rep.trouble() == nil || rep.diverged() && rep.group != nil
	return rep.disk.usable() && intact && !mixed && (rep.group != nil || rep.wasOpen())
}

func (rep *replica) survey() wire.SurveyReplica {
	s := wire.SurveyReplica{Group: rep.key.Group, Replica: rep.key.Replica, Opening: rep.group == nil}
	if s.Opening {
		return s
	}
	conf, last := rep.group.Conf(), rep.group.Last()
	s.Term, s.Index, s.Conf, s.Leads = last.Term, last.Index, conf.Index, rep.leading()
	s.Reconciled = s.Leads && rep.reconciled()
	for _, m := range conf.Members {
		s.Members = append(s.Members, wire.SurveyMember{Replica: m.Replica, Node: m.Node,
			Old: m.Role != raftgroup.Learner && m.Role != raftgroup.VoterIncoming, New: conf.Votes(m.Replica)})
	}
	return s
}

func (rep *replica) surveyVolumes(after block.VolumeID) (out []wire.SurveyVolume) {
	for _, id := range rep.state.Volumes() {
		rec, _ := rep.state.Record(id)
		if slices.Compare(id[:], after[:]) <= 0 || rec.Tombstone || len(out) == wire.MaxSurveyItems {
			continue
		}
		v, _ := meta.DecodeVolume(meta.KV{Value: rec.VolumeValue}) // without a name, it is listed by its UUID
		out = append(out, wire.SurveyVolume{ID: id, Name: v.Name, Epoch: rec.Epoch, Generation: rec.Generation,
			Settings: rec.Settings, Closed: v.Closed})
	}
	return out
}

// force makes the group go on from this replica. One checkpoint stores the new members together with the end of all
// attachments, so a crash leaves either all of that or nothing.
func (rep *replica) force(last uint64, keep []block.ReplicaID, epoch block.Epoch) error {
	if err := rep.unmarkDiverged(); err != nil {
		return err
	}
	at, conf, err := rep.group.Force(last, keep)
	if err != nil {
		return err
	}
	rep.Logger().Warn("a group goes on without its majority, by order of `firn rescue`", "replicas", len(conf.Members))
	rep.node.sender.CloseViews(rep)
	rep.Close()
	rep.state.Force(at.Index, at.Term, conf.Append(nil), epoch)
	rep.forcedAt, rep.disks, rep.halted = at.Index, nil, nil
	rep.applied()
	rep.Open()
	return nil
}

// forcing reports whether a forced change of members waits for its checkpoint.
func (rep *replica) forcing() bool { return rep.state.DurablyApplied() < rep.forcedAt }
