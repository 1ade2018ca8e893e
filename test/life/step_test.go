//go:build e2e || system || long

package life

import (
	"cmp"
	"fmt"
	"hash/fnv"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"firn.io/firn/test/process"
)

// operation is an entry of the table.
type operation struct {
	// name is the command, followed by the flags that make it an entry of its own. An entry is left out for a
	// program that lacks them. What is no command, such as a write or a power cut, is named in parentheses.
	name string
	// weight is how often it is drawn in climates that have its theme. In others it is drawn more rarely, or
	// never if it is costly.
	weight float64
	theme  theme
	costly bool
	// then names the operations that it is most likely to get in the way of. They are drawn more often in the
	// next steps.
	then string
	// plan returns a step that fits the model, or nil.
	plan func(w *world, d dice) *step
}

// step is one use of an operation. Its zero values mean: it changes nothing, and may be refused.
type step struct {
	then string   // of its operation
	args []string // the command line
	// do takes the place of a command, and text describes it. Nothing disturbs such a step, and it runs
	// beside a command only if it is a write.
	do      func() error
	text    string
	isWrite bool

	subject     *volume // is read afterwards, even if it should not have changed
	requests    int     // about how many the command makes, if more than two
	usesTier    bool    // it may make the nodes move cold data, and can be killed there
	usesGateway bool    // it makes a gateway work on the backups, and can be killed there
	// switches is set if it changes which site may write. Only writes run beside it. If it breaks off, it is repeated
	// before it is judged, since the gateway may finish it at any time.
	switches bool
	skew     time.Duration

	// After success, the model has one of the effects in does. After a refusal it is unchanged, or has one
	// of those in leaves. If the command broke off, all of these are allowed, and those in breaks.
	does, leaves, breaks []effect
	// sure means that nothing stands in the way: undisturbed, the step must succeed.
	sure bool
	// check looks at what a successful step has reported. The model is up to date by then.
	check func(*outcome)
	// failed is like check, for a step that has failed.
	failed func(*outcome)
	// again returns the command line that repeats a step which broke off, if that is another one.
	again func() []string
	// cuts is set if the step may cut off the clients of its subject, and unlists tells which good backups it
	// may remove.
	cuts    bool
	unlists func(*backup) bool
	// graces is set if the backups that it removes stay whole for a day, and dismisses if it makes the cluster
	// forget the backups of its subject.
	graces, dismisses bool
}

// outcome is how a step has ended.
type outcome struct {
	*step
	process.Result
	broke  bool // it or the cluster was killed, so its exit status says nothing
	paired bool // another step ran meanwhile
	lied   bool // the store lied to it
	// slow is set if it ran for so long that it may have done without the cluster, as `verify` and `restore` do.
	slow bool
}

func (o *outcome) disturbed() bool { return o.broke || o.paired || o.lied }

// Exit statuses of firn.
const exitInUse, exitNoAnswer, exitDenied = 5, 6, 12

// dice makes the random choices. Each step has its own, so that one other outcome does not change all that follow.
type dice struct{ *rand.Rand }

func (w *world) dice(purpose string) dice {
	h := fnv.New64a()
	fmt.Fprint(h, w.number, " ", purpose)
	return dice{rand.New(rand.NewPCG(w.seed*0x9e3779b97f4a7c15, h.Sum64()))}
}

func (d dice) oneIn(n int) bool { return d.IntN(n) == 0 }

// pick returns one of the choices, or the zero value if there are none.
func pick[T any](d dice, choices ...T) (one T) {
	if len(choices) > 0 {
		one = choices[d.IntN(len(choices))]
	}
	return one
}

// An operation gets followWeight more for each of the last followSteps steps whose operation names it.
const followWeight, followSteps = 30, 2

func (d dice) lie(verb string) *lie {
	return new(pick(d, filter(lies, func(l lie) bool { return strings.Contains(l.verbs, verb) })...))
}

// draw plans a step. The operations race, each with dice of its own, so a new entry in the table changes only the
// steps that it wins.
func (w *world) draw(purpose string, fits func(*step) bool) *step {
	type runner struct {
		operation
		dice dice
		time float64
	}
	var race []runner
	for _, op := range w.program.operations {
		if weight := w.climate.weight(op); weight > 0 && (w.hasTier() || !strings.HasPrefix(op.name, "tier ")) {
			for _, recent := range w.recent {
				if slices.Contains(strings.Split(recent, ", "), op.name) {
					weight += followWeight
				}
			}
			d := w.dice(purpose + op.name)
			race = append(race, runner{op, d, -math.Log(1-d.Float64()) / weight})
		}
	}
	slices.SortFunc(race, func(a, b runner) int { return cmp.Compare(a.time, b.time) })
	for _, r := range race {
		if s := r.plan(w, r.dice); s != nil && fits(s) {
			s.then = r.then
			w.delegate(s, r.dice)
			return s
		}
	}
	return nil
}

// advance takes one step, with a disturbance or without.
func (w *world) advance() {
	if len(w.sites) > 1 && w.dice("site").oneIn(3) {
		w.goTo(w.otherSite())
	}
	s, d := w.draw("", func(*step) bool { return true }), w.dice("disturbance")
	w.recent = append(w.recent[max(0, len(w.recent)+1-followSteps):], s.then)
	if s.subject != nil {
		w.focus = s.subject.id
	}
	if s.do != nil {
		w.alone(s)
		return
	}
	g := newGate()
	g.skew, g.served = s.skew, d.oneIn(2)
	at := 1 + d.IntN(max(s.requests, 1+d.IntN(2)))
	usesStore := slices.Contains(s.args, w.store.url(backupPrefix))
	switch n := d.IntN(100); {
	case s.usesTier && w.climate.themes&cold != 0 && n >= 65:
		g.holdAt, g.ofNodes = 1+d.IntN(2), true
		w.interrupt(s, g, d.oneIn(2), 0)
	case s.usesGateway && n >= 70:
		g.holdAt, g.ofNodes = 1+d.IntN(1+d.IntN(16)), true
		w.interrupt(s, g, !d.oneIn(3), 0)
	case n < 15:
		g.holdAt = at
		w.together(s, g, w.climate.races && !s.switches && d.oneIn(2))
	case n < 30:
		g.holdAt = at
		var delay time.Duration
		if w.climate.races && d.oneIn(2) {
			delay = time.Duration(1+d.IntN(20_000)) * time.Microsecond
		}
		w.interrupt(s, g, n < 18, delay)
	case n < 65 && !usesStore && w.climate.themes&cold != 0:
		g.verb, g.lieAt = pick(d, "GET", "GET", "PUT"), 1
		g.lie = d.lie(g.verb)
		w.deceive(s, g)
	case n < 65 && usesStore:
		g.verb = pick(d, "LIST", "LIST", "GET", "PUT", "DELETE")
		g.lie = d.lie(g.verb)
		if g.lieAt = 1 + d.IntN(1+d.IntN(6)); g.verb != "DELETE" && d.oneIn(2) {
			g.part, g.lieAt = "manifests/", 1+d.IntN(1+d.IntN(4))
		}
		w.deceive(s, g)
	default:
		w.alone(s)
	}
}

func (s *step) String() string {
	if s.do != nil {
		return s.text
	}
	line := "firn " + strings.Join(s.args, " ")
	if s.skew != 0 {
		line += fmt.Sprintf("  # the gateway's clock is off by %d days", s.skew/day)
	}
	return line
}

// perform runs a step to its end.
func (w *world) perform(s *step) *outcome {
	w.note("%v", s)
	if s.do == nil {
		g := newGate()
		g.skew = s.skew
		return w.ended(s, w.launch(g, s.args))
	}
	o := &outcome{step: s}
	if err := s.do(); err != nil {
		o.Exit, o.Stderr = exitInUse, err.Error()
		w.note("    # %v", err)
	}
	return o
}

func (w *world) ended(s *step, c *command) *outcome {
	o := &outcome{step: s, Result: w.wait(c)}
	o.slow = time.Since(c.begun) >= 5*time.Second
	if o.broke = o.Exit == exitNoAnswer || o.Exit < 0; o.Exit > 0 {
		w.note("  %s", summary(o.Result))
	}
	return o
}

// alone runs a step undisturbed. A sure one is repeated while what it needs is busy.
func (w *world) alone(s *step) {
	w.await(falseRefusal, func() string {
		o := w.perform(s)
		w.judge(o)
		if o.Exit == 0 || !s.sure || w.filled || w.tierLied() || w.overQuota(o) {
			return ""
		}
		if o.Exit == exitInUse {
			return s.String() + summary(o.Result)
		}
		if !o.broke {
			w.report(falseRefusal, "%v%s", s, summary(o.Result))
		}
		return ""
	})
}

// together holds a command at a request, and runs a second step there: to its end, or in a race with the first.
// The second one is about the same volume, if there is such a step.
func (w *world) together(first *step, g *gate, race bool) {
	second := w.draw("second ", func(s *step) bool {
		return (s.do == nil || s.isWrite && !race) && s.skew == 0 && !s.switches && (s.isWrite || !first.switches) &&
			(first.subject == nil || s.subject == nil || s.subject.id == first.subject.id)
	})
	if second == nil {
		w.alone(first)
		return
	}
	w.note("%v &", first)
	c := w.launch(g, first.args)
	if at := w.watch(c, g.reached); at != "" && race {
		w.note("    # from %s on, it races with:", at)
	} else if at != "" {
		w.note("    # it waits at %s, for:", at)
	}
	var a, b *outcome
	if race {
		w.note("%v", second)
		h := newGate()
		h.holdAt = 1
		other := w.launch(h, second.args)
		w.watch(other, h.reached)
		g.open(false)
		b = w.ended(second, other)
	} else {
		b = w.perform(second)
	}
	w.note("wait")
	a = w.ended(first, c)
	a.paired, b.paired = true, true
	w.judge(a, b)
}

// interrupt kills a command or the cluster at a request, or a delay after it. Then it mostly repeats the command.
func (w *world) interrupt(s *step, g *gate, cluster bool, delay time.Duration) {
	w.note("%v", s)
	key := tierKey
	if s.usesGateway {
		key = gatewayKey
	}
	w.store.route(key, g)
	c := w.launch(g, s.args)
	at := w.watch(c, g.reached)
	if at != "" && delay > 0 {
		g.open(false)
		select {
		case <-time.After(delay):
		case <-c.Ended():
		}
		at = fmt.Sprint(at, " and ", delay)
	}
	switch {
	case at == "":
	case cluster:
		w.note("    # at %s, firn up is killed and started again", at)
		w.stop(true)
		g.open(false)
		w.start()
	default:
		w.note("    # killed at %s", at)
		c.kill()
		g.open(true)
	}
	o := w.ended(s, c)
	w.store.route(key, nil)
	if s.switches && o.Exit != 0 && at != "" {
		again := *s
		again.leaves = slices.Concat(s.leaves, s.does)
		w.alone(&again)
		return
	}
	o.broke = o.broke || at != ""
	if w.judge(o); o.Exit == 0 || at == "" {
		return
	}
	if cluster && w.dice("repeat").oneIn(2) { // nothing of it can still be under way, so it may be left as it is
		return
	}
	repeat := *s
	if s.again != nil {
		repeat.args = s.again()
	}
	o = w.perform(&repeat)
	o.broke = true // the gateway may have been finishing the first attempt
	w.judge(o)
}

// deceive runs a command while the store lies once: to the command, or to the nodes.
func (w *world) deceive(s *step, g *gate) {
	w.note("%v", s)
	w.liars = append(w.liars, g)
	w.store.route(tierKey, g)
	defer w.store.route(tierKey, nil) // the judge's reads may get the lie, too
	defer func() {
		if g.lied() != "" {
			w.note("    # the store has answered %s with %s", g.lied(), g.lie.name)
		}
	}()
	o := w.ended(s, w.launch(g, s.args))
	o.lied = g.lied() != ""
	w.judge(o)
}

// tierLied reports whether the nodes have ever got a lie. They may then fail reads for a while.
func (w *world) tierLied() bool {
	return slices.ContainsFunc(w.liars, func(g *gate) bool { return strings.Contains(g.lied(), " "+tierPrefix) })
}
