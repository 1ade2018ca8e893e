package policy

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/job"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/tier/backup"
)

// queuePause is how often a backup looks whether an earlier one of its volume has ended.
const queuePause = 250 * time.Millisecond

// Kinds returns the steps of the keeper's jobs.
func (k *Keeper) Kinds() map[string]job.Step {
	return map[string]job.Step{api.JobBackup: job.Long(k.backUp), api.JobUpkeep: job.Long(k.keepUp)}
}

// Plan returns the record of a job that backs up a volume now, with its group.
func (k *Keeper) Plan(ctx context.Context, v meta.VolumeMeta) (meta.JobMeta, error) {
	j := meta.JobMeta{Volume: v.ID, Name: v.Name, Unit: api.UnitBytes}
	u, err := k.unitOf(ctx, j)
	if err == nil {
		j.Target = u[0].Store
	}
	return j, err
}

// backUp is the work of a job of kind backup.
func (k *Keeper) backUp(ctx context.Context, j meta.JobMeta, meter *job.Meter) error {
	if err := k.awaitEarlier(ctx, j, meter); err != nil {
		return job.Retry(err)
	}
	leave, err := enter(ctx, k.backups, meter)
	if err != nil {
		return err
	}
	defer leave()
	u, err := k.unitOf(ctx, j)
	if j.Routine && errors.Is(err, block.Invalid) {
		return nil
	}
	if err != nil {
		return job.Retry(err)
	}
	if err := k.backUpUnit(ctx, j, u, meter); err != nil {
		k.memories.drop(u[0])
		return err
	}
	k.cfg.BackedUp(ctx, u[0].Store)
	return nil
}

// begin notes that backups of u begin, and returns their order without the store and the callbacks.
func (k *Keeper) begin(ctx context.Context, u unit) (Order, error) {
	order := Order{URL: u[0].URL}
	for _, m := range u {
		failed, _ := block.ParseUUID(m.Attempt) // zero if there is none
		order.IDs, order.Failed = append(order.IDs, block.NewUUID()), append(order.Failed, failed)
		order.Volumes = append(order.Volumes, &api.Volume{Id: m.Volume.String(), Name: m.volume.Name})
		order.Repair = order.Repair || m.Checks.Repair
	}
	return order, k.note(ctx, u, func(p *meta.BackupPolicy) {
		p.Backup.Running, p.Attempt = true, order.IDs[slices.Index(u.ids(), p.Volume)].String()
	})
}

func (k *Keeper) backUpUnit(ctx context.Context, j meta.JobMeta, u unit, meter *job.Meter) error {
	now, failures := k.cfg.Now().Unix(), make([]error, len(u))
	order, err := k.begin(ctx, u)
	if err != nil {
		return job.Retry(err)
	}
	order.Progress = meter.Progress
	order.Ended = func(i int, err error) {
		end := k.ending(ctx, j, u.period(now), err)
		noted := k.note(ctx, u[i:i+1], func(p *meta.BackupPolicy) {
			if p.Attempt != order.IDs[i].String() { // another gateway has taken over
				return
			}
			if end(&p.Backup); err == nil {
				p.Attempt, p.Checks.Repair = "", p.Checks.Repair && !order.Repair
			}
		})
		if failures[i] = cmp.Or(err, noted); failures[i] != nil && len(u) > 1 {
			failures[i] = block.Wrap(block.KindOf(failures[i]), failures[i], "volume %s", u[i].volume.Name)
		}
	}
	if order.Store, err = k.open(ctx, u[0].Store, meter); err != nil {
		for i := range u {
			order.Ended(i, err)
		}
		return err
	}
	if order.Repair {
		k.memories.drop(u[0])
	}
	order.Store.RememberIn(k.memories.of(u[0], now))
	k.cfg.BackUp(ctx, order)
	return cmp.Or(failures...)
}

// awaitEarlier waits for the backups of the volume, or of its group, that were ordered before j.
func (k *Keeper) awaitEarlier(ctx context.Context, j meta.JobMeta, meter *job.Meter) error {
	policies, err := k.peersOf(ctx, j.Volume)
	for ; err == nil; err = backup.Pause(ctx, queuePause) {
		jobs, err := meta.ListJobs(ctx, k.cfg.Catalog)
		i := slices.IndexFunc(jobs, func(other meta.JobMeta) bool {
			return isRunning(other, j.Kind) &&
				slices.ContainsFunc(policies, func(p meta.BackupPolicy) bool { return p.Volume == other.Volume })
		})
		if err != nil || i < 0 || jobs[i].ID == j.ID {
			return err
		}
		meter.Waiting("an earlier backup must end first")
	}
	return err
}

// enter waits for room in slots.
func enter(ctx context.Context, slots chan struct{}, meter *job.Meter) (leave func(), err error) {
	meter.Waiting("the gateway is busy with other volumes")
	select {
	case slots <- struct{}{}:
		meter.Waiting("")
		return func() { <-slots }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (k *Keeper) open(ctx context.Context, name string, meter *job.Meter) (*backup.Store, error) {
	s, err := k.cfg.Open(ctx, name)
	if err == nil {
		s.Retrying = func(why error) { meter.Waiting(textOf(why)) }
	}
	return s, err
}

func textOf(err error) string { return meta.BackupText(textfmt.Printable(err.Error())) }

// ending returns how to note that the work of j has ended with err. Work that goes on elsewhere has not failed.
func (k *Keeper) ending(ctx context.Context, j meta.JobMeta, began int64, err error) func(*meta.PolicyRuns) {
	now, interrupted := k.cfg.Now().Unix(), ctx.Err() != nil
	if interrupted {
		asking, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		j, _ = meta.GetJob(asking, k.cfg.Catalog, j.ID) // in doubt, the retry comes early
	}
	return func(r *meta.PolicyRuns) {
		switch r.Running, r.Tried = false, now; {
		case err == nil:
			r.Began, r.Tries, r.Error = began, 0, ""
		case j.State == api.JobCanceled && j.Routine:
			r.Tries, r.Error = maxTries, "`firn job cancel` has stopped it"
		case !interrupted:
			r.Tries, r.Error = max(r.Tries, 1), textOf(err)
		}
	}
}

// memoryTime is how long the manifests of a volume are remembered, in seconds.
const memoryTime = hour

// memories spare frequent backups from reading the manifests of a whole day each time.
type memories struct {
	mu  sync.Mutex
	all map[block.VolumeID]*memory
}

type memory struct {
	backup.Memory
	url   string
	since int64
}

func (c *memories) of(m member, now int64) *backup.Memory {
	c.mu.Lock()
	defer c.mu.Unlock()
	one := c.all[m.Volume]
	if one == nil || one.url != m.URL {
		one = &memory{url: m.URL, since: now}
	}
	if m.Every < memoryTime {
		c.all[m.Volume] = one
	}
	return &one.Memory
}

func (c *memories) drop(m member) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.all, m.Volume)
}

func (c *memories) expire(now int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.all, func(_ block.VolumeID, one *memory) bool { return apart(now, one.since) >= memoryTime })
}
