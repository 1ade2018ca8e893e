// Package policy makes a cluster back up, prune and verify by itself.
//
// What is due follows from the policies in the catalog alone, so any gateway can go on where another has died. The
// work runs as jobs, and is safe to repeat or to run twice at once.
package policy

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/tier/backup"
)

const (
	// MaxBackups bounds the backups that a gateway makes at once. A group counts as one.
	MaxBackups = 4
	// maxFirstBackups of them may be first ones, which can take days.
	maxFirstBackups = 2
	// maxUpkeeps bounds the volumes that a gateway prunes or verifies at once.
	maxUpkeeps = 1
	// catalogTime limits a scan, and noteTime a note about work, for which a stopping gateway waits.
	catalogTime = 10 * time.Second
	noteTime    = 5 * time.Second
)

// Order asks for backups of volumes as they are at one instant.
type Order struct {
	Store   *backup.Store
	URL     string        // as in meta.BackupPolicy
	Volumes []*api.Volume // with Id and Name
	// IDs has the id of each new backup, and Failed that of the attempt before it, or zero.
	IDs, Failed []backup.ID
	// Repair is as in meta.PolicyChecks.
	Repair   bool
	Progress func(done, total int64)
	// Ended must be called for each volume. Calls may be concurrent.
	Ended func(i int, err error)
}

// Jobs is what a Keeper needs of a job.Runner.
type Jobs interface {
	Start(context.Context, meta.JobMeta) (*api.Job, error)
	Displace(ctx context.Context, kind string, volume block.VolumeID, why error) error
}

// Config describes the gateway that keeps policies.
type Config struct {
	Log     *slog.Logger
	Gateway string
	Catalog meta.Store
	Now     func() time.Time
	// Jobs returns the runner that has the Keeper's Kinds.
	Jobs func() Jobs
	// Open returns a new Store for a name.
	Open   func(ctx context.Context, name string) (*backup.Store, error)
	BackUp func(context.Context, Order)
	// BackedUp is called after a backup to the named store.
	BackedUp func(ctx context.Context, store string)
	// Pruned is called when backups were removed or deleted.
	Pruned func(v meta.VolumeMeta, detail string)
}

// Keeper does one gateway's share of what the policies ask for. It is safe for concurrent use.
type Keeper struct {
	cfg     Config
	changed chan struct{}
	// backups and upkeeps have an entry for each job that works. A takeover may bring more jobs, which wait.
	backups, upkeeps chan struct{}
	memories         memories
}

// New returns a keeper that starts no job until Run is called.
func New(cfg Config) *Keeper {
	return &Keeper{cfg: cfg, changed: make(chan struct{}, 1), backups: make(chan struct{}, MaxBackups),
		upkeeps: make(chan struct{}, maxUpkeeps), memories: memories{all: map[block.VolumeID]*memory{}}}
}

// member is a volume whose policy is in force.
type member struct {
	meta.BackupPolicy
	volume meta.VolumeMeta
}

// unit is what one job works on: a volume, or all of a group.
type unit []member

func (u unit) ids() (out []block.VolumeID) {
	for _, m := range u {
		out = append(out, m.Volume)
	}
	return out
}

// peers returns the policies of p's group, or only p if it is in none.
func peers(p meta.BackupPolicy, all []meta.BackupPolicy) (out []meta.BackupPolicy) {
	if p.Group == "" {
		return []meta.BackupPolicy{p}
	}
	for _, other := range all {
		if other.Group == p.Group && other.Store == p.Store {
			out = append(out, other)
		}
	}
	return out
}

// inForce returns those of the policies that are in force.
func (k *Keeper) inForce(ctx context.Context, policies ...meta.BackupPolicy) (u unit, err error) {
	for _, p := range policies {
		v, err := meta.GetVolume(ctx, k.cfg.Catalog, p.Volume)
		if err != nil && !errors.Is(err, block.NotFound) {
			return nil, err
		}
		if err == nil && p.Store != "" && v.TakesBackups() {
			u = append(u, member{p, v})
		}
	}
	return u, nil
}

// peersOf reads the peers of a volume's policy.
func (k *Keeper) peersOf(ctx context.Context, volume block.VolumeID) ([]meta.BackupPolicy, error) {
	var all []meta.BackupPolicy
	p, err := meta.GetBackupPolicy(ctx, k.cfg.Catalog, volume)
	if p.Volume = volume; err == nil && p.Group != "" {
		all, err = meta.ListBackupPolicies(ctx, k.cfg.Catalog)
	}
	return peers(p, all), err
}

// unitOf returns the volumes that are backed up with the one of a job. It fails with Invalid if that one is not.
func (k *Keeper) unitOf(ctx context.Context, j meta.JobMeta) (unit, error) {
	policies, err := k.peersOf(ctx, j.Volume)
	if err != nil {
		return nil, err
	}
	u, err := k.inForce(ctx, policies...)
	switch {
	case err != nil || slices.Contains(u.ids(), j.Volume):
		return u, err
	case len(policies) == 0 || policies[0].Store == "":
		return nil, block.Errorf(block.Invalid,
			"volume %q has no policy for backups: give it one with `firn volume set %[1]s backup=STORE`", j.Name)
	}
	return nil, block.Errorf(block.Invalid,
		"volume %q is not backed up while it is unfinished, a standby or in the trash: see `firn volume ls`", j.Name)
}

// note changes the policies of u, as far as they still have their store. It works even if ctx has ended.
func (k *Keeper) note(ctx context.Context, u unit, change func(*meta.BackupPolicy)) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), noteTime)
	defer cancel()
	return meta.ChangeBackupPolicies(ctx, k.cfg.Catalog, u.ids(), func(p *meta.BackupPolicy) error {
		if p.Store == u[0].Store {
			change(p)
		}
		return nil
	})
}

// Stop ends the jobs that back up a volume, and waits for that. A policy that is in force starts another.
func (k *Keeper) Stop(ctx context.Context, volume block.VolumeID) error {
	policies, err := k.peersOf(ctx, volume)
	if err != nil || len(policies) == 0 || policies[0].Store == "" {
		return err
	}
	return k.stop(ctx, api.JobBackup, policies...)
}

func (k *Keeper) stop(ctx context.Context, kind string, policies ...meta.BackupPolicy) error {
	why := block.Errorf(block.Canceled, "its policy has changed, or is no longer in force")
	for _, p := range policies {
		if err := k.cfg.Jobs().Displace(ctx, kind, p.Volume, why); err != nil {
			return err
		}
	}
	return nil
}
