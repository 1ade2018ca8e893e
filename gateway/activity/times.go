package activity

// Times holds the latencies of a volume's requests over one protocol, from the frontend's call to
// the answer. Failed requests count too.
type Times struct{ Read, Write, Flush, Trim, Zero Histogram }

// operations returns the histograms, by the name that each operation has in metrics.
func (t *Times) operations() map[string]*Histogram {
	return map[string]*Histogram{"read": &t.Read, "write": &t.Write, "flush": &t.Flush, "trim": &t.Trim,
		"write_zeroes": &t.Zero}
}

func (t *Times) add(from *Times) {
	to := t.operations()
	for operation, h := range from.operations() {
		to[operation].add(h)
	}
}

// timesOf returns the times of a protocol. It adds them if there are none yet.
func timesOf(all map[string]*Times, protocol string) *Times {
	t := all[protocol]
	if t == nil {
		t = &Times{}
		all[protocol] = t
	}
	return t
}
