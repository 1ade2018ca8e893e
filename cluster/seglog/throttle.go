package seglog

import (
	"time"

	"firn.io/firn/internal/block"
)

const (
	// throttleRate is how many bytes of new data the log takes per second at least, for each segment that is left
	// for them. With segments of the default size, what is left then lasts for 4 s.
	throttleRate = 16 << 20
	// Pauses are added up until they reach minPause, because timers are not exact. maxPause is far below the
	// time after which a leader gives up on its disk.
	minPause = 2 * time.Millisecond
	maxPause = 100 * time.Millisecond
	// minHeadroom is the headroom that the throttle defends. With that much, a write waits for one checkpoint at
	// most, and never for a victim to be emptied.
	minHeadroom = stallRoom + 1
	// behindShare is the share of the way from minHeadroom to the target below which collection is behind.
	behindShare = 0.75
)

// throttle pauses the stream of new data after a batch of that many blocks, if collection is behind or a
// checkpoint is late. The less room is left, the longer the pause, so writes settle at the rate at which room is
// freed. At full speed they would use up the last segment, and then wait for several runs and checkpoints.
func (l *Log) throttle(blocks uint32) {
	w, r := &l.w, &l.room
	behind := len(l.gc.victims) > 0 && l.behind()
	if !behind && !r.asked || w.pause != nil {
		return
	}
	now, segment := l.loop.Now(), float64(l.segmentBlocks())
	own := l.unused(fresh) + 1/segment // nothing else can take this room
	slowest := float64(blocks) * block.Size / w.rate
	var seconds float64
	if behind {
		seconds = slowest * max(0, 1/max(own, l.headroom()-minHeadroom)-1/l.margin())
	}
	if r.asked {
		// The writable room must last until the checkpoint ends, and survivors take about half of it.
		lasts := 2 * max(r.delay, now.Sub(r.askedAt)).Seconds()
		seconds = max(seconds, min(slowest, lasts*float64(blocks)/segment)/max(own, l.writable()-stallRoom))
	}
	w.due = min(max(w.due, now).Add(time.Duration(seconds*float64(time.Second))), now.Add(maxPause))
	if pause := w.due.Sub(now); pause >= minPause {
		w.pause = l.loop.After(pause, l.endPause)
	}
}

// margin returns how far above minHeadroom the throttle sets in.
func (l *Log) margin() float64 { return max(1, behindShare*(l.room.target-minHeadroom)) }

// behind reports whether writes take room faster than collection makes it.
func (l *Log) behind() bool { return l.headroom() < minHeadroom+l.margin() && l.pressing() }

func (l *Log) endPause() {
	if w := &l.w; w.pause != nil {
		w.pause.Stop()
		w.pause, w.due = nil, l.loop.Now()
		l.pumpLater()
	}
}

// mayWrite reports whether the stream of new data has work, and is not paused.
func (w *logWriter) mayWrite() bool { return len(w.queue) > 0 && (w.pause == nil || w.closing != nil) }
