package control

import (
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/transport/inproc"
)

func TestMoreReplicasWaitForANewNode(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("g")
		l.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: labBlocks * labStride}))
		g.write("v", 1)
		l.startNode(2)
		l.lagging.Store([2]*inproc.Network{g.network, l.startNode(3)}, true)
		const silence = 6 * time.Second
		begun := time.Now()
		time.AfterFunc(silence, l.lagging.Clear)
		l.ok(g.admin.SetVolume(g.life, &api.SetVolumeRequest{Name: "v", Replicas: new(uint32(3))}))
		if time.Since(begun) < silence {
			l.Error("the test proves nothing: the new node has answered at once")
		}
	})
}
