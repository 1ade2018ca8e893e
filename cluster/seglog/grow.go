package seglog

// Grow raises the capacity of a running log.
func (l *Log) Grow(capacityBytes int64) {
	l.maxSegments = max(l.maxSegments, int(min(capacityBytes/l.sb.SegmentBytes, MaxSegments)))
	l.rest()
	if l.w.stalled {
		l.pumpLater()
	}
}
