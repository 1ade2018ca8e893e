package member

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/netprobe"
	"firn.io/firn/server/etcd"
)

// threeVoters returns servers with a fault on each of the links, which are given like "12" for that from 1 to 2.
func threeVoters(fault netprobe.Fault, links string) (all []serverView) {
	for n := uint32(1); n <= 3; n++ {
		all = append(all, serverView{Server: enroll.Server{Number: n, ID: fmt.Sprint(n), Addr: "host:7440"},
			heard: peerState{up: true, hello: hello{Etcd: etcd.Status{Role: etcd.Voter, Working: true},
				Links: linkReport{Bad: map[uint32]netprobe.Result{}, Hears: []uint32{1, 2, 3}}}}})
	}
	for _, l := range strings.Fields(links) {
		all[l[0]-'1'].heard.Links.Bad[uint32(l[1]-'0')] = netprobe.Result{Fault: fault}
	}
	return all
}

func TestBadLinks(t *testing.T) {
	for _, c := range []struct {
		fault                         netprobe.Fault
		links, says, mayLead, mayStop string
	}{
		{"", "", "", "123", "123"},
		{netprobe.LargePackets, "12 13 21 31", "network of server-1", "23", "1"},
		{netprobe.Slow, "31 32", "network of server-3", "12", "3"},
		{netprobe.Unreachable, "12 32", "network of server-2", "13", "2"},
		{netprobe.Unreachable, "12 21", "from server-1 to server-2, no connection", "3", "12"},
		{netprobe.Lossy, "12 13 21 23 31 32", "and 4 more", "123", "123"},
	} {
		all := threeVoters(c.fault, c.links)
		links, mayLead, mayStop := badLinksOf(all), "", ""
		for _, s := range all {
			if len(betterLeaders(all, s)) == 0 {
				mayLead += s.ID
			}
			if links.checkStop(s.Server) == nil {
				mayStop += s.ID
			}
		}
		if mayLead != c.mayLead || mayStop != c.mayStop {
			t.Errorf("%+v: the wrong servers may lead (%s) or stop (%s)", c, mayLead, mayStop)
		}
		found := links.problems()
		if len(found) != min(len(links), 1) || len(found) > 0 && !strings.Contains(found[0].What, c.says) ||
			api.Healthy(found) == c.fault.Blocks() {
			t.Errorf("%+v: %v", c, found)
		}
	}
}

func TestBrokenLinkInAPoorNetwork(t *testing.T) {
	all := threeVoters(netprobe.Slow, "12 13 21 31")
	all[1].heard.Links.Bad[3] = netprobe.Result{Fault: netprobe.Unreachable}
	for _, s := range all {
		if err := badLinksOf(all).checkStop(s.Server); (err != nil) != (s.Number == 1) {
			t.Errorf("the stop of %s: %v", s, err)
		}
	}
}

func TestDeadServerHasNoBadLinks(t *testing.T) {
	all := threeVoters(netprobe.Unreachable, "13 23 31")
	all[0].heard.Links.Hears, all[1].heard.Links.Hears, all[2].heard.up = []uint32{2}, []uint32{1}, false
	if links := badLinksOf(all); len(links) > 0 || majorityDown(all) {
		t.Errorf("%v, or a rescue is advised", links)
	}
	if all[0].heard.Links.Hears, all[1].heard.up = nil, false; !majorityDown(all) {
		t.Error("no rescue is advised to the last server")
	}
}

func TestReplacedLeaderIsNotShown(t *testing.T) {
	for _, working := range []bool{true, false} {
		all := threeVoters("", "")
		all[0].heard.Etcd = etcd.Status{Role: etcd.Leader, Working: working, Term: 2}
		all[1].heard.Etcd = etcd.Status{Role: etcd.Leader, Working: true, Term: 3}
		if got := leaderOf(all); got.Number != 2 {
			t.Errorf("%s leads", got)
		}
	}
}

func TestSystemDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w diskWatch
		want := func(code string) {
			t.Helper()
			all, got := threeVoters("", ""), ""
			all[0].heard.Disk = w.state()
			for _, p := range diskProblems(all[0]) {
				got += p.Code
			}
			if better := betterLeaders(all, all[0]); got != code || (len(better) == 0) != (code == "") {
				t.Errorf("%q and %d better leaders, want %q", got, len(better), code)
			}
		}
		for range slowWrites {
			end := w.begin()
			time.Sleep(2 * etcd.ElectionTime)
			want("")
			end(true)
			w.begin()(false)
		}
		want(api.ProblemServerDiskSlow)
		time.Sleep(time.Minute)
		want("")
		w.begin()
		time.Sleep(2 * hungAfter)
		want(api.ProblemServerStuck)
	})
}
