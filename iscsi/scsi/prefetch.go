package scsi

import "context"

// maxPrefetches bounds a unit's prefetches in the background. Further ones are skipped, since
// prefetches are only advice.
const maxPrefetches = 4

// prefetchSet tracks a unit's background prefetches.
type prefetchSet struct {
	ctx  context.Context
	end  context.CancelFunc
	busy chan struct{} // holds one token per running prefetch
}

func newPrefetches() prefetchSet {
	ctx, end := context.WithCancel(context.Background())
	return prefetchSet{ctx, end, make(chan struct{}, maxPrefetches)}
}

// begin starts a prefetch in the background, unless maxPrefetches are already running.
func (p *prefetchSet) begin(run func(context.Context)) {
	select {
	case p.busy <- struct{}{}:
		go func() {
			defer func() { <-p.busy }()
			run(p.ctx)
		}()
	default:
	}
}

// close cancels all prefetches, waits for them, and prevents new ones.
func (p *prefetchSet) close() {
	if p.ctx.Err() != nil {
		return
	}
	p.end()
	for range maxPrefetches {
		p.busy <- struct{}{}
	}
}

// prefetch is PRE-FETCH (SBC-3, 5.9 and 5.10). The status is GOOD, which promises less than
// CONDITION MET: other reads may evict the blocks before they are used. Length 0 means all
// blocks up to the last one.
func (k *commandCall) prefetch() {
	r, ok := k.check(0)
	if !ok {
		return
	}
	bs := k.u.blockBytes()
	off, n := int64(r.lba)*bs, int64(r.blocks)*bs
	if n == 0 {
		n = (int64(k.u.blocks()) - int64(r.lba)) * bs
	}
	const immediate = 0x02
	if k.cdb[1]&immediate != 0 {
		k.u.ahead.begin(func(ctx context.Context) {
			_ = k.u.dev.Prefetch(ctx, off, n) // the command has already ended, so an error cannot be reported
		})
		return
	}
	if err := k.u.dev.Prefetch(k.ctx, off, n); err != nil {
		k.failed(err, r.lba, false)
	}
}
