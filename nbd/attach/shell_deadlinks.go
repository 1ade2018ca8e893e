package attach

import (
	"errors"
	"slices"
	"sync"

	"github.com/mdlayher/genetlink"
	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// deadLinks receives LINK_DEAD for all devices of this process. The kernel sends each message to every listener, so
// with a listener each, 500 devices that lose their server would get 250,000.
var deadLinks linkListener

// linkListener listens while it has subscribers.
type linkListener struct {
	subscribers sync.Map // the keys are *netlinkKernel

	mu    sync.Mutex
	count int
	conn  *genetlink.Conn
	over  sync.WaitGroup
}

func (l *linkListener) subscribe(k *netlinkKernel) error {
	i := slices.IndexFunc(k.family.Groups, func(g genetlink.MulticastGroup) bool { return g.Name == groupName })
	if i < 0 {
		return block.Errorf(block.Unsupported, "the NBD driver has no multicast group %s", groupName)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.count == 0 {
		c, err := genetlink.Dial(nil)
		if err != nil {
			return err
		}
		if err := c.JoinGroup(k.family.Groups[i].ID); err != nil {
			return errors.Join(err, c.Close())
		}
		l.conn = c
		l.over.Go(func() { l.receive(c) })
	}
	l.count++
	l.subscribers.Store(k, true)
	return nil
}

func (l *linkListener) unsubscribe(k *netlinkKernel) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, was := l.subscribers.LoadAndDelete(k); !was {
		return nil
	}
	if l.count--; l.count > 0 {
		return nil
	}
	defer l.over.Wait()
	return l.conn.Close()
}

// receive passes on messages until c is closed.
func (l *linkListener) receive(c *genetlink.Conn) {
	for {
		messages, _, err := c.Receive()
		if errors.Is(err, unix.ENOBUFS) {
			continue // messages were lost, but polling the sockets also detects dead connections
		}
		if err != nil {
			return
		}
		for _, m := range messages {
			if index, err := indexOf(m.Data); err == nil && m.Header.Command == cmdLinkDead {
				l.notify(index)
			}
		}
	}
}

func (l *linkListener) notify(index int) {
	for key := range l.subscribers.Range {
		if k := key.(*netlinkKernel); k.index.Load() == int64(index) {
			select {
			case k.dead <- index:
			default:
			}
		}
	}
}
