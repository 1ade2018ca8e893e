package await

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/textfmt"
)

const (
	// requestPause is the interval at which the command resends its order. It must be shorter than
	// wire.TierRequestTime.
	requestPause = time.Second
	// requestTimeout is how long an order may go without progress. After that, the command fails as soon as a
	// problem is reported.
	requestTimeout = 30 * time.Second
)

// compared returns how many groups have been compared.
func compared(c *api.TierCheck) uint32 { return c.Groups - min(c.Left, c.Groups) }

// fsckRun is the state of a running `firn tier fsck`.
type fsckRun struct {
	id  uint64 // distinguishes this check from others
	now func() time.Time

	begun time.Time
	best  uint64    // the highest number of groups and objects compared so far
	moved time.Time // when best last increased
	last  *api.TierCheck
	waitNotice
}

// TierCheck resends the check request until all groups have been compared with the object store.
func TierCheck(ctx context.Context, cluster *client.Client, r progress.Reporter) (*api.TierCheck, error) {
	defer r.Progress("")
	c := fsckRun{id: rand.Uint64() | 1, now: time.Now}
	c.begun, c.moved = c.now(), c.now()
	for {
		answer, err := progress.Call(ctx, r, "asking for cold data", cluster.Admin.Tier,
			&api.TierRequest{Order: c.id, Check: true})
		if ctx.Err() != nil {
			return nil, block.Errorf(block.Canceled, "interrupted: the volumes were not changed")
		}
		if err != nil && (block.KindOf(err) != block.Unavailable || c.last == nil) {
			return nil, err
		}
		if done, err := c.take(answer, err); done || err != nil {
			return c.last, err
		}
		c.show(r, c.last.Problem)
		r.Progress(c.String())
		select {
		case <-time.After(requestPause):
		case <-ctx.Done():
		}
	}
}

// take processes an answer, or the error that came instead. It reports whether the check is
// complete.
func (c *fsckRun) take(a *api.TierResponse, failed error) (done bool, err error) {
	why := "the groups that are left have no leader that answers; `firn health` tells more"
	if a != nil {
		if a.Check == nil {
			return false, block.Errorf(block.Unsupported,
				"the gateway runs an older build, which cannot check the object store: upgrade it")
		}
		c.last = a.Check
		if a.Check.Left == 0 {
			return true, nil
		}
		if n := uint64(compared(a.Check)) + a.Check.Listed; n > c.best {
			c.best, c.moved = n, c.now()
		}
		why = cmp.Or(a.Check.Problem, why)
	} else {
		why = failed.Error()
	}
	if c.now().Sub(c.moved) >= requestTimeout {
		return false, block.Errorf(block.Unavailable, "the object store cannot be checked: %s", why)
	}
	return false, nil
}

// String returns the progress as text for the terminal.
func (c *fsckRun) String() string {
	if c.last == nil {
		return "the check begins"
	}
	done := compared(c.last)
	text := fmt.Sprintf("%d of %d groups, %d %s", done, c.last.Groups, c.last.Listed,
		textfmt.Plural(int(c.last.Listed), "object"))
	if done > 0 {
		left := time.Duration(float64(c.now().Sub(c.begun)) / float64(done) * float64(c.last.Left))
		text += fmt.Sprintf(", about %v", left.Round(time.Second))
	}
	return text
}
