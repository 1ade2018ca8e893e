package meta

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Intercept puts wrap between the store and each member.
func (e *Etcd) Intercept(wrap func(pb.KVClient) pb.KVClient) {
	for _, c := range e.clients() {
		c.KV = clientv3.NewKVFromKVClient(wrap(pb.NewKVClient(c.ActiveConnection())), c)
	}
}

// AskedFirst returns the endpoint that gets the next call.
func (e *Etcd) AskedFirst() string { return e.inOrder()[0].Endpoints()[0] }

// RaiseNoSpace makes etcd behave as if its quota were used up.
func (e *Etcd) RaiseNoSpace(ctx context.Context, member uint64) error {
	_, err := pb.NewMaintenanceClient(e.clients()[0].ActiveConnection()).Alarm(ctx,
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: member, Alarm: pb.AlarmType_NOSPACE})
	return err
}
