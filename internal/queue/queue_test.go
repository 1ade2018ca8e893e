package queue

import "testing"

func TestShiftKeepsTheOrder(t *testing.T) {
	var q []int
	in, out := 0, 0
	for _, length := range []int{1, 0, short, 3, 3 * short, short - 1, short + 1, 0} {
		for ; len(q) < length; in++ {
			q = append(q, in)
		}
		for ; len(q) > length; out++ {
			if q[0] != out {
				t.Fatalf("got %d, want %d", q[0], out)
			}
			q = Shift(q)
		}
	}
	if in != out {
		t.Errorf("%d went in, %d came out", in, out)
	}
}

func TestShortQueueKeepsItsArray(t *testing.T) {
	var q []int
	if n := testing.AllocsPerRun(10, func() { q = Shift(Shift(append(q, 1, 2))) }); n != 0 {
		t.Errorf("%v allocations", n)
	}
}
