package attach

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestKeeperOutlastsItsUsers(t *testing.T) {
	for _, c := range []struct{ limit, used time.Duration }{
		{0, time.Hour}, {time.Minute, 0}, {time.Minute, 7 * time.Second}, {time.Minute, time.Hour},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, stop := context.WithTimeout(t.Context(), time.Hour)
			defer stop()
			told, _ := ctx.Deadline()
			err := linger(ctx, c.limit, func() bool { return time.Since(told) < c.used },
				func(life context.Context) error { <-life.Done(); return nil })
			if after := time.Since(told); err != nil || after != min(c.limit, c.used) {
				t.Errorf("%+v: it ends after %v: %v", c, after, err)
			}
		})
	}
}
