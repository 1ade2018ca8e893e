package meta

import (
	"context"
	"strings"

	"firn.io/firn/internal/block"
)

// BackupPoliciesPrefix, followed by a volume's id, is the key of the volume's BackupPolicy.
const BackupPoliciesPrefix = Root + "backup-policies/"

// BackupPolicy says how the cluster backs up a volume, and how that fares. Times are in seconds since 1970, or 0.
type BackupPolicy struct {
	V int `json:"v"`
	// Volume is zero in the default for new volumes.
	Volume block.VolumeID `json:"volume"`
	// Store is the name of a store. It is empty if there is no policy.
	Store string `json:"store"`
	// Every is in seconds. Keep and Group are as in api.BackupPolicy.
	Every int64  `json:"every"`
	Keep  string `json:"keep,omitempty"`
	Group string `json:"group,omitempty"`
	// URL is the store's, as BackupsMeta spells it.
	URL string `json:"url,omitempty"`
	// Attempt is the UUID of the backup that was begun last, unless that is known to be complete.
	Attempt string `json:"attempt,omitempty"`
	// Since is when the volume got the policy.
	Since  int64        `json:"since,omitempty"`
	Backup PolicyRuns   `json:"backup,omitzero"`
	Upkeep PolicyRuns   `json:"upkeep,omitzero"`
	Checks PolicyChecks `json:"checks,omitzero"`
}

// PolicyRuns says how the jobs of one kind fare.
type PolicyRuns struct {
	// Began is the beginning of the period of the last successful one.
	Began int64 `json:"began,omitempty"`
	// Tries counts those that were started since, and Tried is when one of them last began or ended.
	Tries   int    `json:"tries,omitempty"`
	Tried   int64  `json:"tried,omitempty"`
	Running bool   `json:"running,omitempty"`
	Error   string `json:"error,omitempty"`
}

// PolicyChecks is what pruning and verifying have come to. Fields without a comment are as in api.BackupPolicy.
type PolicyChecks struct {
	Pruned   int64  `json:"pruned,omitempty"`
	Verified int64  `json:"verified,omitempty"`
	AddOnly  bool   `json:"add_only,omitempty"`
	Damage   string `json:"damage,omitempty"`
	// Slice is the slice of the data to verify next. Damaged has a bit for each one that must be verified again.
	Slice   uint   `json:"slice,omitempty"`
	Damaged uint32 `json:"damaged,omitempty"`
	// Repair makes the next backup read all objects that it builds on.
	Repair bool `json:"repair,omitempty"`
}

// TakesBackups reports whether the volume's policy, if it has one, is in force.
func (v VolumeMeta) TakesBackups() bool {
	unfinished := v.Unfinished && strings.HasSuffix(v.Name, ".part") // older gateways rename without clearing it
	return v.State == Ready && v.Trash == nil && !unfinished && !v.IsStandby()
}

// BackupPolicyKey returns the key of a volume's BackupPolicy.
func BackupPolicyKey(volume block.VolumeID) string { return BackupPoliciesPrefix + volume.String() }

func decodeBackupPolicy(kv KV) (p BackupPolicy, err error) {
	if kv.Exists() {
		err = decode(kv, &p, &p.V)
	}
	return p, err
}

func putBackupPolicy(volume block.VolumeID, p BackupPolicy) Op {
	if p.Store == "" {
		return Delete(BackupPolicyKey(volume))
	}
	p.V, p.Volume = Format, volume
	return Put(BackupPolicyKey(volume), encode(p), 0)
}

// GetBackupPolicy returns the policy of a volume or, for the zero id, the default.
func GetBackupPolicy(ctx context.Context, s Store, volume block.VolumeID) (BackupPolicy, error) {
	kv, err := s.Get(ctx, BackupPolicyKey(volume))
	if err != nil {
		return BackupPolicy{}, err
	}
	return decodeBackupPolicy(kv)
}

// ListBackupPolicies returns all policies, with the default and those of volumes in the trash.
func ListBackupPolicies(ctx context.Context, s Store) ([]BackupPolicy, error) {
	return sortedList(ctx, s, BackupPoliciesPrefix, decodeBackupPolicy, nil)
}

// ChangeBackupPolicies changes the policies of at most MaxSnapshotSet different volumes in one transaction. change may
// be called several times. A policy without a store is removed. A new one fails with NotFound if its volume is gone.
func ChangeBackupPolicies(ctx context.Context, s Store, volumes []block.VolumeID,
	change func(*BackupPolicy) error) error {
	return attempt(ctx, "change a policy for backups", func() (bool, error) {
		var t Txn
		gained := map[string]bool{}
		for _, id := range volumes {
			if err := changeBackupPolicy(ctx, s, &t, id, gained, change); err != nil {
				return false, err
			}
		}
		for name := range gained {
			cond, op, err := UseBackupStore(ctx, s, name)
			if err != nil {
				return false, err
			}
			t.If, t.Then = append(t.If, cond), append(t.Then, op)
		}
		r, err := s.Txn(ctx, t)
		return r.Succeeded, err
	})
}

// changeBackupPolicy adds one change to t. If that gives a store a new user, it adds the name to gained.
func changeBackupPolicy(ctx context.Context, s Store, t *Txn, id block.VolumeID, gained map[string]bool,
	change func(*BackupPolicy) error) error {
	kv, err := s.Get(ctx, BackupPolicyKey(id))
	if err != nil {
		return err
	}
	was, err := decodeBackupPolicy(kv)
	if err != nil {
		return err
	}
	was.Volume = id
	p := was
	if err := change(&p); err != nil || p == was {
		return err
	}
	if p.Store != "" && p.Store != was.Store {
		gained[p.Store] = true
	}
	if !kv.Exists() && !id.IsZero() {
		_, volume, err := readVolume(ctx, s, id)
		if err != nil {
			return err
		}
		t.If = append(t.If, Unchanged(volume))
	}
	t.If, t.Then = append(t.If, Unchanged(kv)), append(t.Then, putBackupPolicy(id, p))
	return nil
}

// CheckBackupGroup returns an error of kind Invalid unless a group can have that name.
func CheckBackupGroup(name string) error { return checkName("group name", name, MaxVolumeName) }

// policyUsers says which policies need a store.
func policyUsers(ctx context.Context, s Store, name string) (users []string, err error) {
	all, err := ListBackupPolicies(ctx, s)
	if err != nil || len(all) == 0 {
		return nil, err
	}
	uses := map[block.VolumeID]bool{}
	for _, p := range all {
		uses[p.Volume] = p.Store == name
	}
	if uses[block.VolumeID{}] {
		users = append(users, "new volumes (`firn volume default`)")
	}
	volumes, err := scanVolumes(ctx, s)
	for _, v := range volumes {
		switch {
		case !uses[v.ID] || v.State == Deleting:
		case v.Trash != nil:
			users = append(users, "the backups of "+v.GrantName()+" in the trash")
		default:
			users = append(users, "the backups of "+v.Name)
		}
	}
	return users, err
}
