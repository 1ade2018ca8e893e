package sim

import "iter"

// actor runs a blocking script beside the rest of a run. It is a coroutine: it runs only between two events, and
// Cluster.runUntil suspends it. So the seed still determines everything.
type actor struct {
	resume  func() (struct{}, bool)
	cancel  func()
	suspend func(struct{}) bool
	// ready reports whether the script can go on. It is nil once the script has ended.
	ready   func() bool
	running bool
}

// actorStopped is the panic that unwinds a script whose run has ended.
type actorStopped struct{}

// act starts the actor of a run. An error of the script fails the run.
func (c *Cluster) act(script func() error) {
	a := &actor{ready: func() bool { return true }}
	a.resume, a.cancel = iter.Pull(func(suspend func(struct{}) bool) {
		defer func() {
			a.ready = nil
			if p := recover(); p != nil && p != (actorStopped{}) {
				panic(p)
			}
		}()
		a.suspend = suspend
		if err := script(); err != nil {
			c.fail(err)
		}
	})
	c.actor = a
}

// poll lets the script go on, if it can.
func (a *actor) poll() {
	if !a.ended() && a.ready() {
		a.running = true
		a.resume()
		a.running = false
	}
}

// wait is called by the script.
func (a *actor) wait(ready func() bool) {
	if a.ready = ready; !ready() && !a.suspend(struct{}{}) {
		panic(actorStopped{})
	}
}

func (a *actor) ended() bool { return a == nil || a.ready == nil }

func (a *actor) stop() {
	if a != nil {
		a.cancel()
	}
}
