//go:build suites

package kubelab

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

// writer is a loop in a pod. Once a second, it writes a new block to a file in each of its folders, syncs it,
// and reads it back past the page cache.
type writer struct {
	ns  *space
	pod string
	// dir has the loop's log in the pod: a line with the start and end of each round, and any error.
	dir string
}

// writer returns when the first rounds have succeeded.
func (ns *space) writer(pod string, dirs ...string) *writer {
	ns.t.Helper()
	id := fmt.Sprintf("writer-%06x", rand.N(1<<24))
	w := &writer{ns, pod, "/tmp/" + id}
	ns.exec(pod, fmt.Sprintf(`mkdir %[1]s; cd %[1]s; : >log
		setsid sh -c 'until [ -e stop ]; do
			read begin _ </proc/uptime
			printf %%4096s $begin >block
			for d in %[2]s; do
				dd if=block of=$d/%[3]s bs=4096 conv=notrunc,fsync status=none &&
					dd if=$d/%[3]s bs=4096 count=1 iflag=direct status=none | cmp - block || echo "failed in $d"
			done
			read end _ </proc/uptime
			echo $begin $end; sleep 1
		done; : >stopped' </dev/null >>log 2>&1 &`, w.dir, strings.Join(dirs, " "), id))
	w.advance()
	return w
}

// advance waits for a whole round that begins after the call. It fails the test if any round has failed.
func (w *writer) advance() {
	w.ns.t.Helper()
	w.after(`n=$(wc -l <log); until [ $(wc -l <log) -gt $((n + 1)) ]; do sleep 1; done`)
}

func (w *writer) stop() (rounds int, longest time.Duration) {
	w.ns.t.Helper()
	return w.after(`: >stop; until [ -e stopped ]; do sleep 1; done`)
}

func (w *writer) after(wait string) (rounds int, longest time.Duration) {
	w.ns.t.Helper()
	log := w.ns.exec(w.pod, fmt.Sprintf("cd %s; timeout %.0f sh -c '%s' || echo the writes hang; cat log",
		w.dir, patience.Seconds(), wait))
	for line := range strings.Lines(log) {
		first, second, _ := strings.Cut(strings.TrimSpace(line), " ")
		begin, err1 := strconv.ParseFloat(first, 64)
		end, err2 := strconv.ParseFloat(second, 64)
		if err1 != nil || err2 != nil {
			w.ns.t.Fatalf("the writer in %s, after %d rounds: %s", w.pod, rounds, line)
		}
		rounds, longest = rounds+1, max(longest, time.Duration((end-begin)*float64(time.Second)))
	}
	return rounds, longest.Round(10 * time.Millisecond)
}
