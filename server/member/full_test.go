package member

import (
	"testing"

	"firn.io/firn/server/etcd"
)

func TestNoMajorityRestsOnAFullServer(t *testing.T) {
	all := make([]serverView, 5)
	var s serverView
	s.heard.up, s.heard.Etcd.Role = true, etcd.Voter
	for i := range all {
		s.Number++
		all[i] = s
	}
	all[2].heard.Troubles = []string{"store its state: write server.json.tmp: no space left on device"}
	for _, c := range []struct {
		servers, stops int
		refused        bool
	}{{3, 0, true}, {3, 2, false}, {5, 0, false}} {
		if err := checkRoomWithout(all[:c.servers], all[c.stops]); (err != nil) != c.refused {
			t.Errorf("%+v: %v", c, err)
		}
	}
	all[3].heard.Etcd.Role = etcd.Learner
	if err := checkRoomWithout(all[2:4], all[3]); err != nil {
		t.Errorf("a learner must stay: %v", err)
	}
}
