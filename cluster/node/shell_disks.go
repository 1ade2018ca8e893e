package node

import "sync"

// eachDisk calls f for each disk, side by side if Config.Parallel allows it, and waits for all calls.
func (n *Node) eachDisk(f func(*disk)) {
	var calls sync.WaitGroup
	for _, d := range n.disks {
		if n.cfg.Parallel > 1 {
			calls.Go(func() { f(d) })
		} else {
			f(d)
		}
	}
	calls.Wait()
}
