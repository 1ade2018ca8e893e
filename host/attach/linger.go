package attach

import (
	"context"
	"slices"
	"time"
)

// lingerCheck is how often a keeper that was told to stop checks whether it may.
const lingerCheck = 500 * time.Millisecond

// linger calls run with a context that outlasts ctx while needed returns true, but by no more than limit.
func linger(ctx context.Context, limit time.Duration, needed func() bool, run func(context.Context) error) error {
	life, end := context.WithCancel(context.WithoutCancel(ctx))
	defer end()
	result := make(chan error)
	go func() { result <- run(life) }()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
	}
	for told := time.Now(); time.Since(told) < limit && needed(); {
		select {
		case err := <-result:
			return err
		case <-time.After(lingerCheck):
		}
	}
	end()
	return <-result
}

// inUse reports whether one of the keeper's devices is known to be mounted or written.
func (k *deviceDaemon) inUse() bool {
	views, err := List(k.dir)
	return err == nil && slices.ContainsFunc(views, func(v View) bool {
		if !v.DeviceDaemon {
			return false
		}
		why, _ := v.inUse()
		return why != ""
	})
}
