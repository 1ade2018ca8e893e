package locate

import (
	"cmp"
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/progress"
)

// None is the value of --profile that turns the search off.
const None = "none"

// The places of the package, and the default folder of `firn up`.
const (
	machineProfile = "/etc/firn/cluster"
	packageData    = "/var/lib/firn"
	packageGateway = "/etc/firn/gateway.yaml"
	packageUser    = "firn"
	defaultData    = "firn-data"
)

// Search says where to look for a cluster. The zero value finds none. The keeper gets it as JSON.
type Search struct {
	// Profile is the value of --profile: the only place to look, or None.
	Profile string
	// Clients are folders that may have a client's profile. Join uses the first.
	Clients []string
	// Logins has the tokens of `firn login`.
	Logins Logins
	// Data is the folder of `firn up`.
	Data string
	// GatewayFile is the configuration of a separate gateway.
	GatewayFile string
	// LocalAPI and LocalNBD are where a server on this machine answers without TLS.
	LocalAPI, LocalNBD string
	// APIs and Gateways are addresses that the user has chosen. Only a cluster that has them all is found.
	APIs, Gateways []string
}

// OnMachine returns the usual places for this process.
func OnMachine() Search {
	s := Search{Clients: []string{machineProfile}, Data: packageData, GatewayFile: packageGateway,
		LocalAPI: api.DefaultAPI, LocalNBD: api.DefaultNBD}
	if dir, err := os.UserConfigDir(); err == nil && os.Geteuid() != 0 {
		s.Clients = []string{filepath.Join(dir, "firn", "cluster"), machineProfile}
	}
	if dir, err := os.UserConfigDir(); err == nil {
		s.Logins = Logins(filepath.Join(dir, "firn", "logins.json"))
	}
	if dir := os.Getenv("FIRN_DATA"); dir != "" {
		s.Data = absolute(dir)
	} else if owned(defaultData) && !exists(filepath.Join(packageData, enroll.MemberDir)) {
		s.Data = absolute(defaultData)
	}
	return s
}

// owned reports whether path is the user's. In a shared folder, anybody could lead commands to their own cluster.
func owned(path string) bool {
	var st syscall.Stat_t
	return syscall.Lstat(path, &st) == nil &&
		(int(st.Uid) == os.Geteuid() || strconv.Itoa(int(st.Uid)) == os.Getenv("SUDO_UID"))
}

func absolute(path string) string {
	full, _ := filepath.Abs(path) // without a working folder, the path leads nowhere either way
	return cmp.Or(full, path)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// Off reports whether nothing is looked for.
func (s Search) Off() bool { return s.Profile == None || s.Profile == "" && s.LocalAPI == "" }

// Absolute returns s for a process in another folder.
func (s Search) Absolute() Search {
	if s.Off() {
		s.Profile = None
	} else if s.Profile != "" {
		s.Profile = absolute(s.Profile)
	}
	return s
}

// Environment returns the variables with which a child process in another folder searches as s does.
func (s Search) Environment() []string {
	return []string{"FIRN_PROFILE=" + s.Absolute().Profile, "FIRN_DATA=" + s.Data}
}

// Again returns a search for the cluster that once had this Path, whatever else the machine has joined since.
func (s Search) Again(path string) Search {
	return Search{Profile: path, LocalAPI: s.LocalAPI, LocalNBD: s.LocalNBD}
}

// Find returns the cluster, or nil if the flags alone say where it is. After limit, it makes do with what the
// files say. Trouble that stops nothing yet is a warning.
func (s Search) Find(ctx context.Context, limit time.Duration, r progress.Reporter) (c Cluster, err error) {
	if s.Off() {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(limit, client.DefaultTimeout))
	defer cancel()
	err = r.Waiting(ctx, "looking for the cluster", func(ctx context.Context) (err error) {
		c, err = s.Absolute().find(ctx, r.Warn)
		return err
	})
	return c, err
}

func (s Search) find(ctx context.Context, warn func(string)) (Cluster, error) {
	c := &servers{search: s}
	if len(s.APIs)+len(s.Gateways) > 0 {
		if c.holder = s.holderOfChosen(); c.holder == nil {
			return nil, nil
		}
		return c, c.begin(ctx, warn)
	}
	if info, err := os.Stat(s.Profile); err == nil && info.Mode().IsRegular() {
		return openSeparate(s.Profile, s)
	}
	if dir := s.Enrolment(); dir != "" {
		var err error
		if c.holder, err = enroll.Hold(dir); err != nil {
			return nil, unusable(err, dir)
		}
		c.onServer = c.holder.Profile().Self != "" || strings.HasPrefix(filepath.Base(dir), derivedPrefix)
		return c, c.begin(ctx, warn)
	}
	listening := s.listening(ctx)
	if f, err := readGatewayFile(s.GatewayFile); err == nil && (!listening || covers(f.API, s.LocalAPI)) {
		return openSeparate(s.GatewayFile, s)
	}
	// A server that runs says itself which profile is its own. One that is about to start is still tried first.
	if c.onServer, c.localNBD = true, true; !listening {
		c.holder = s.inData()
	}
	return c, c.begin(ctx, warn)
}

// Enrolment returns the folder of --profile, or else that of a client's profile, or "".
func (s Search) Enrolment() string {
	if s.Off() {
		return ""
	}
	for _, dir := range s.Clients {
		if s.Profile == "" && exists(filepath.Join(dir, enroll.ProfileFile)) {
			p, _ := enroll.LoadProfile(dir) // whoever uses it reports why it is unusable
			if h := s.member(); h != nil && h.Profile().Cluster == p.Cluster {
				return "" // the client has become a server
			}
			return dir
		}
	}
	return s.Absolute().Profile
}

func unusable(err error, dir string) error {
	switch block.KindOf(err) {
	case block.NotFound:
		return block.Errorf(block.Invalid, "--profile %s has no %s: give the folder that `firn join` has made",
			dir, enroll.ProfileFile)
	case block.Denied:
		return block.Errorf(block.Denied,
			"this user may not read the cluster's profile in %s: run this with sudo, or run `firn join` as this user",
			dir)
	}
	return block.Wrap(block.KindOf(err), err, "the profile is unusable, so run `firn leave`, and `firn join` again")
}

// member returns the profile in the data folder, if its server is a member.
func (s Search) member() *enroll.Holder {
	if h := s.inData(); h != nil && isMember(h) {
		return h
	}
	return nil
}

// inData returns the profile in the data folder, if it can be used. A server that has left has that of a client there.
func (s Search) inData() *enroll.Holder {
	if s.Data == "" {
		return nil
	}
	h, err := enroll.Hold(filepath.Join(s.Data, enroll.MemberDir))
	if err != nil || h.Profile().Self != "" && !isMember(h) {
		return nil
	}
	return h
}

func isMember(h *enroll.Holder) bool {
	p := h.Profile()
	return p.Roster.Find(p.Self) != nil
}

// holderOfChosen returns a profile that lists all chosen addresses, or nil.
func (s Search) holderOfChosen() *enroll.Holder {
	lists := func(h *enroll.Holder, port enroll.Port, chosen []string) bool {
		all := addresses(h, port)
		return !slices.ContainsFunc(chosen, func(addr string) bool { return !slices.Contains(all, addr) })
	}
	var member, enrolled *enroll.Holder
	if s.Profile == "" {
		member = s.inData()
	}
	if dir := s.Enrolment(); dir != "" {
		enrolled, _ = enroll.Hold(dir) // the flags may need no profile
	}
	for _, h := range []*enroll.Holder{enrolled, member} {
		if h != nil && lists(h, enroll.PortAPI, s.APIs) && lists(h, enroll.PortNBD, s.Gateways) {
			return h
		}
	}
	return nil
}

// listening reports whether a server may run on this machine. Only a refusal proves that none does.
func (s Search) listening(ctx context.Context) bool {
	nc, err := (&net.Dialer{Timeout: askTime}).DialContext(ctx, "tcp", s.LocalAPI)
	if err == nil {
		nc.Close()
	}
	return !errors.Is(err, syscall.ECONNREFUSED)
}

// localProfile asks the server on this machine for its profile. It returns "" if there is none, or no answer.
func (s Search) localProfile(ctx context.Context) string {
	rpc, err := client.New(client.Config{Gateways: []string{s.LocalAPI}, Timeout: askTime})
	if err != nil {
		return ""
	}
	defer rpc.Close()
	answer, _ := rpc.Servers.ListServers(ctx, &api.ListServersRequest{ProfileOnly: true})
	return answer.GetProfile()
}
