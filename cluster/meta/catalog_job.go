package meta

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

const (
	// JobKeysPrefix covers JobsPrefix and JobClaimsPrefix, for a watch.
	JobKeysPrefix   = Root + "job"
	JobsPrefix      = JobKeysPrefix + "s/"       // <job id>: JobMeta
	JobClaimsPrefix = JobKeysPrefix + "-claims/" // <job id>: JobClaim, leased

	// MaxRunningJobs bounds the jobs that have not ended, and MaxEndedJobs those that are kept afterwards.
	MaxRunningJobs = 256
	MaxEndedJobs   = 100

	// JobRunning is the state of a job that has not ended.
	JobRunning = "running"
)

// JobMeta is long work and how far it has come. The fields are those of api.Job, unless they have a comment.
type JobMeta struct {
	V      int            `json:"v"`
	ID     string         `json:"id"`
	Kind   string         `json:"kind"`
	State  string         `json:"state"`
	Volume block.VolumeID `json:"volume"`
	Name   string         `json:"name,omitempty"`
	Target string         `json:"target,omitempty"`
	// Pinned is the only gateway that may run the job. If it is empty, any may.
	Pinned string `json:"pinned,omitempty"`
	// Reported means that the work runs in a command, so no gateway can take it over.
	Reported bool `json:"reported,omitempty"`
	// Routine means that the record is removed when the job is done.
	Routine bool      `json:"routine,omitempty"`
	Cursor  JobCursor `json:"cursor,omitzero"`

	Done        int64  `json:"done,omitempty"`
	Total       int64  `json:"total,omitempty"`
	Unit        string `json:"unit,omitempty"`
	LeftSeconds int64  `json:"left,omitempty"`
	Steps       int64  `json:"steps,omitempty"`
	Waiting     string `json:"waiting,omitempty"`

	Error     string          `json:"error,omitempty"`
	ErrorKind block.Kind      `json:"error_kind,omitempty"`
	Started   int64           `json:"started"`
	Ended     int64           `json:"ended,omitempty"`
	Result    json.RawMessage `json:"result,omitempty"`
}

// JobCursor is where the next step of a job begins.
type JobCursor struct {
	Offset int64 `json:"offset,omitempty"`
	// Snapshot is what a revert goes back to, as two UUIDs: VOLUME@SNAPSHOT. The volume's mark has its Generation.
	Snapshot   string           `json:"snapshot,omitempty"`
	Generation block.Generation `json:"gen,omitempty"`
	// FreeSpace is the size of the cache that is warmed.
	FreeSpace int64 `json:"room,omitempty"`
	// RequestID tells the nodes one offload or recall from another. Drained means that they last had
	// nothing left to move.
	RequestID block.Nonce `json:"order,omitempty,string"`
	Drained   bool        `json:"drained,omitempty"`
}

// JobClaim says who runs a job. Its key is bound to a lease.
type JobClaim struct {
	V       int         `json:"v"`
	Gateway string      `json:"gateway"`
	Nonce   block.Nonce `json:"nonce,string"`
	Lease   LeaseID     `json:"-"`
}

func decodeJob(kv KV) (j JobMeta, err error) {
	err = decode(kv, &j, &j.V)
	return j, err
}

func putJob(j JobMeta) Op {
	j.V = Format
	return Put(JobsPrefix+j.ID, encode(j), 0)
}

func (c JobClaim) value() []byte {
	c.V = Format
	return encode(c)
}

func readJob(ctx context.Context, s Store, id string) (JobMeta, KV, error) {
	kv, err := s.Get(ctx, JobsPrefix+id)
	if err == nil && !kv.Exists() {
		err = block.Errorf(block.NotFound, "there is no job %.80q; `firn job ls --all` lists them", id)
	}
	if err != nil {
		return JobMeta{}, kv, err
	}
	j, err := decodeJob(kv)
	return j, kv, err
}

// GetJob returns a job. It fails with NotFound if there is none with that id.
func GetJob(ctx context.Context, s Store, id string) (JobMeta, error) {
	j, _, err := readJob(ctx, s, id)
	return j, err
}

// ListJobs returns all jobs, in the order in which they were created.
func ListJobs(ctx context.Context, s Store) ([]JobMeta, error) {
	kvs, _, err := s.List(ctx, JobsPrefix)
	slices.SortFunc(kvs, func(a, b KV) int { return cmp.Compare(a.Created, b.Created) })
	jobs := make([]JobMeta, len(kvs))
	for i := 0; i < len(kvs) && err == nil; i++ {
		jobs[i], err = decodeJob(kvs[i])
	}
	return jobs, err
}

// ListJobClaims returns the claims by the ids of their jobs.
func ListJobClaims(ctx context.Context, s Store) (map[string]JobClaim, error) {
	kvs, _, err := s.List(ctx, JobClaimsPrefix)
	if err != nil {
		return nil, err
	}
	claims := map[string]JobClaim{}
	for _, kv := range kvs {
		c := JobClaim{Lease: kv.Lease}
		if err := decode(kv, &c, &c.V); err != nil {
			return nil, err
		}
		claims[strings.TrimPrefix(kv.Key, JobClaimsPrefix)] = c
	}
	return claims, nil
}

// CreateJob stores a new job together with its claim. It fails with Exists if the id is taken.
func CreateJob(ctx context.Context, s Store, j JobMeta, c JobClaim) error {
	r, err := leased(ctx, s, Txn{If: []Cond{Absent(JobsPrefix + j.ID)},
		Then: []Op{putJob(j), Put(JobClaimsPrefix+j.ID, c.value(), c.Lease)}})
	if err == nil && !r.Succeeded {
		err = block.Errorf(block.Exists, "there is a job %s already", j.ID)
	}
	return err
}

// ClaimJob claims a job and returns it. It fails with Busy if it has a claim, and with NotFound if it is gone.
func ClaimJob(ctx context.Context, s Store, id string, c JobClaim) (JobMeta, error) {
	r, err := leased(ctx, s, Txn{If: []Cond{Absent(JobClaimsPrefix + id)},
		Then: []Op{Put(JobClaimsPrefix+id, c.value(), c.Lease)}})
	if err == nil && !r.Succeeded {
		err = block.Errorf(block.Busy, "another gateway runs job %s", id)
	}
	if err != nil {
		return JobMeta{}, err
	}
	return GetJob(ctx, s, id)
}

// SaveJob stores the outcome of a step. It fails with Fenced if the job has ended or the claim is lost.
func SaveJob(ctx context.Context, s Store, j JobMeta, c JobClaim) error {
	was, kv, err := readJob(ctx, s, j.ID)
	if err != nil && block.KindOf(err) != block.NotFound {
		return err
	}
	if was.State == JobRunning {
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), ValueIs(JobClaimsPrefix+j.ID, c.value())},
			Then: []Op{putJob(j)}})
		if err != nil || r.Succeeded {
			return err
		}
	}
	return block.Errorf(block.Fenced, "job %.8s was canceled, or another gateway has taken it over", j.ID)
}

// ChangeJob changes a job, whoever has claimed it, unless change returns false. change may be called several times.
func ChangeJob(ctx context.Context, s Store, id string, change func(*JobMeta) bool) (j JobMeta, err error) {
	err = attempt(ctx, "change a job", func() (bool, error) {
		var kv KV
		if j, kv, err = readJob(ctx, s, id); err != nil || !change(&j) {
			return true, err
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{putJob(j)}})
		return r.Succeeded, err
	})
	return j, err
}

// RemoveJob removes the record of a job.
func RemoveJob(ctx context.Context, s Store, id string) error {
	_, err := s.Txn(ctx, Txn{Then: []Op{Delete(JobsPrefix + id)}})
	return err
}

// PruneJobs removes the jobs that ended before the last MaxEndedJobs.
func PruneJobs(ctx context.Context, s Store) error {
	kvs, _, err := s.List(ctx, JobsPrefix)
	kvs = slices.DeleteFunc(kvs, func(kv KV) bool {
		j, err := decodeJob(kv)
		return err != nil || j.State == JobRunning
	})
	slices.SortFunc(kvs, func(a, b KV) int { return cmp.Compare(a.Modified, b.Modified) })
	for ; len(kvs) > MaxEndedJobs && err == nil; kvs = kvs[1:] {
		_, err = s.Txn(ctx, Txn{If: []Cond{Unchanged(kvs[0])}, Then: []Op{Delete(kvs[0].Key)}})
	}
	return err
}
