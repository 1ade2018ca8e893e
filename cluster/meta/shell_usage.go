package meta

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"firn.io/firn/internal/block"
)

// Usage describes the state of the etcd cluster: the fullest database and the oldest version among the etcd members.
type Usage struct {
	// Bytes is the size of the database, and QuotaBytes its limit. Beyond the limit the whole etcd
	// cluster refuses writes. QuotaBytes is 0 if the etcd member does not report it (before 3.6); stock
	// etcd then has a quota of 2 GiB.
	Bytes, QuotaBytes int64
	// Alarms are the etcd members' alarms, without duplicates.
	Alarms []string
	// Version is the lowest version among the etcd members, such as 3.5.21.
	Version string
	// Embedded means that etcd runs in this process, which calls FreeUpSpace.
	Embedded bool
	// Unnamed lists the addresses of the other etcd members, if this process was configured with only
	// one member's address.
	Unnamed []string
	// Members is empty if no voter has answered, and for an etcd that only this process can reach.
	Members []EtcdMember
}

// Alarms raised by etcd itself, as they appear in Usage.Alarms.
const (
	AlarmNoSpace = "NOSPACE"
	AlarmCorrupt = "CORRUPT"
)

// AlarmFraction is the part of the quota at which operators should be warned.
const AlarmFraction = 0.6

// Alarm reports whether operators should be warned.
func (u Usage) Alarm() bool {
	quota := u.QuotaBytes
	if quota <= 0 {
		quota = 2 << 30
	}
	return len(u.Alarms) > 0 || float64(u.Bytes) >= AlarmFraction*float64(quota)
}

// Outdated returns the reason why this etcd version is unsafe, or "" if it is safe. In affected versions, a
// leader whose disk hangs keeps confirming leases after the other etcd members have elected a new leader (etcd
// issue 15247). Then two gateways can each believe that they own a volume.
func (u Usage) Outdated() string {
	v := release(u.Version)
	switch {
	case u.Version == "",
		slices.Compare(v[:], []int{3, 5, 13}) >= 0,
		slices.Compare(v[:], []int{3, 4, 31}) >= 0 && slices.Compare(v[:], []int{3, 5, 0}) < 0:
		return ""
	}
	return fmt.Sprintf("etcd is version %s: while the disk of its leader hangs, a gateway that has lost a volume may not notice, and answer reads with old data", u.Version)
}

// InstallEtcd tells operators what to do about an outdated version.
const InstallEtcd = "install etcd 3.5.13 or newer (of 3.4: 3.4.31), one member after another: packages of your distribution may be older than those of https://github.com/etcd-io/etcd/releases"

// NameMembers returns advice for operators to add the etcd members listed in Usage.Unnamed to the configuration.
func (u Usage) NameMembers() string {
	return "give --etcd of every node and gateway all members, and restart them one after another; the others are " +
		strings.Join(u.Unnamed, ",")
}

// release returns the numbers of a version. Missing ones are 0.
func release(version string) (v [3]int) {
	// Suffixes such as -rc.1 are ignored.
	_, _ = fmt.Sscanf(version, "%d.%d.%d", &v[0], &v[1], &v[2])
	return v
}

// Usage asks all etcd members for their status at once and combines the answers that arrive. It is for
// metrics and `firn health`.
func (e *Etcd) Usage(ctx context.Context) (Usage, error) {
	all := e.askEndpoints(ctx)
	out := Usage{Embedded: e.managed}
	var failed error
	answered := false
	for _, m := range all {
		if m.err != nil {
			failed = m.err
			continue
		}
		answered = true
		if m.DbSize >= out.Bytes {
			out.Bytes, out.QuotaBytes = m.DbSize, m.DbSizeQuota
		}
		for _, alarm := range m.Errors {
			if alarm = strings.TrimSpace(alarm); !slices.Contains(out.Alarms, alarm) {
				out.Alarms = append(out.Alarms, alarm)
			}
		}
		if this, lowest := release(m.Version), release(out.Version); out.Version == "" ||
			slices.Compare(this[:], lowest[:]) < 0 {
			out.Version = m.Version
		}
	}
	if !answered {
		return Usage{}, e.fail(ctx, failed, "ask etcd for its state")
	}
	if out.Members = membersOf(all); out.Members != nil { // they say which member has no leader
		out.Alarms = slices.DeleteFunc(out.Alarms, func(a string) bool { return a == rpctypes.ErrNoLeader.Error() })
	}
	if !out.Embedded {
		out.Unnamed = unnamed(all)
	}
	return out, nil
}

// embedded reports whether etcd runs in this process. Such an etcd has no address.
func (e *Etcd) embedded() bool {
	return len(e.clients()) == 1 && len(e.clients()[0].Endpoints()) == 0
}

// FreeUpSpace keeps an embedded etcd below its quota, since no operator can reach it. Once Usage.Alarm is
// true, it compacts and defragments the database and clears the alarm. The callback defragment must call
// the server directly, since the client's Defragment does not work with an embedded etcd. The result shrunk
// is true if the database was rewritten to a new file.
//
// Unless force is set, it defragments only if half of the database is free. Etcd counts pages as in use while an
// older read is open, so it may take a second call to see what the first one has freed.
func (e *Etcd) FreeUpSpace(ctx context.Context, force bool, defragment func() error) (shrunk bool, err error) {
	u, err := e.Usage(ctx)
	if err != nil || !u.Alarm() {
		return false, err
	}
	c := e.clients()[0]
	s, err := c.Status(ctx, "")
	if err != nil {
		return false, e.fail(ctx, err, "ask etcd for its state")
	}
	if _, err := c.Compact(ctx, s.Header.Revision, clientv3.WithCompactPhysical()); err != nil &&
		!errors.Is(err, rpctypes.ErrCompacted) {
		return false, block.Wrap(block.Unavailable, err, "compact the embedded etcd")
	}
	if s, err = c.Status(ctx, ""); err != nil {
		return false, e.fail(ctx, err, "ask etcd for its state")
	}
	// Defragmenting copies what is in use, and blocks all requests meanwhile.
	if force || s.DbSizeInUse <= s.DbSize/2 {
		if err := defragment(); err != nil {
			return false, block.Wrap(block.Unavailable, err, "defragment the embedded etcd")
		}
		shrunk = true
	}
	if len(u.Alarms) > 0 {
		full := &clientv3.AlarmMember{MemberID: s.Header.MemberId, Alarm: etcdserverpb.AlarmType_NOSPACE}
		if _, err := c.AlarmDisarm(ctx, full); err != nil {
			return shrunk, block.Wrap(block.Unavailable, err, "end the alarm of the embedded etcd")
		}
	}
	return shrunk, nil
}
