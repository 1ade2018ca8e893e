package locate

import (
	"context"
	"errors"
	"os"
	"os/user"
	"strconv"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
)

// Enrolled is the result of Join, as --json shows it.
type Enrolled struct {
	Cluster string      `json:"cluster_id"`
	Role    enroll.Role `json:"role"`
	Profile string      `json:"profile"`
	Servers int         `json:"servers"`
}

// Rights tells people what the client may do. An invitation does not say whether anything was granted.
func (e Enrolled) Rights() string {
	if e.Role == enroll.RoleGranted {
		return "with only the roles that an admin gives it"
	}
	return string(e.Role)
}

// Join enrols this machine as a client, or only this user if that is not root.
func (s Search) Join(ctx context.Context, t enroll.Token) (Enrolled, error) {
	if s = s.Absolute(); s.Off() {
		return Enrolled{}, block.Errorf(block.Invalid,
			"a client needs a profile: leave out --profile %s and the TLS flags, or give --profile DIR", None)
	}
	dir := s.Profile
	if dir == "" {
		if dir = s.Clients[0]; s.Enrolment() == "" && s.servesVolumes(ctx) {
			return Enrolled{}, block.Errorf(block.Exists,
				"this machine has a server that is in use, which its commands and backups would no longer reach: to be a client too, add --profile DIR")
		}
	}
	if err := enroll.MakeFolder(dir); err != nil {
		return Enrolled{}, err
	}
	if dir == machineProfile {
		if err := giveToPackage(dir); err != nil {
			return Enrolled{}, block.Wrap(block.Denied, err, "give the profile to the user %s", packageUser)
		}
	}
	p, err := enroll.Join(ctx, dir, t)
	return Enrolled{p.Cluster.String(), t.Role, dir, len(p.Roster.Servers)}, err
}

// MayServe refuses to make a server of a machine whose commands would go on to reach another cluster.
func (s Search) MayServe(t enroll.Token) error {
	if dir := s.Enrolment(); s.Profile == "" && dir != "" && !t.Matches(dir) {
		return block.Errorf(block.Exists, "this machine is a client of a cluster (%s): run `firn leave` first", dir)
	}
	return nil
}

// servesVolumes reports whether this machine is known to have more than the package's empty server.
func (s Search) servesVolumes(ctx context.Context) bool {
	if s.member() != nil || exists(s.GatewayFile) {
		return true
	}
	rpc, err := client.New(client.Config{Gateways: []string{s.LocalAPI}})
	if err != nil {
		return false
	}
	defer rpc.Close()
	status, _ := rpc.Admin.Status(ctx, &api.StatusRequest{}) // most clients have no server
	return len(status.GetVolumes()) > 0 || len(status.GetGateways()) > 1
}

// giveToPackage lets the package's timers use and renew the profile in dir.
func giveToPackage(dir string) error {
	u, err := user.Lookup(packageUser)
	if err != nil {
		return nil // the package does it when it is installed
	}
	uid, errUser := strconv.Atoi(u.Uid)
	gid, errGroup := strconv.Atoi(u.Gid)
	if err := errors.Join(errUser, errGroup); err != nil {
		return err
	}
	return os.Chown(dir, uid, gid)
}
