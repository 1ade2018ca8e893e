package sim

import (
	"slices"
	"time"

	simnet "firn.io/firn/cluster/transport/sim"
)

// processes returns the network names on a node's machine.
func (s *storage) processes() []string { return []string{nodeName(s.id), coordinatorName(s.id)} }

// beyond returns the network names of all processes but these.
func (c *Cluster) beyond(these []string) []string {
	all := c.names("")
	for _, s := range c.nodes {
		all = append(all, coordinatorName(s.id))
	}
	return slices.DeleteFunc(all, func(name string) bool { return slices.Contains(these, name) })
}

// breakPort spoils what here sends to there, and what it receives from there.
func (c *Cluster) breakPort(here, there []string, out, in simnet.Port) {
	out.From, out.To, in.From, in.To = here, there, there, here
	c.Net.SetPorts(out, in)
}

// badPort puts a node behind a bad switch port, often for long enough that its leaders leave.
func (f *faults) badPort(s *storage) bool {
	c, r := f.c, f.c.World.Rand()
	ports := []simnet.Port{{MaxBytes: 3000}, {BytesPerSecond: 1 << 20}, {LossPerMille: 100}, {}}
	c.breakPort(s.processes(), c.beyond(s.processes()), ports[r.IntN(3)], ports[r.IntN(4)])
	f.after(f.span(time.Second, 8*time.Second), func() { c.Net.SetPorts() })
	return true
}
