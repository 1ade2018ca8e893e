package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/mdlayher/genetlink"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

var errBusy error = unix.EBUSY

// The commands and attributes of include/uapi/linux/nbd-netlink.h.
const (
	familyName = "nbd"
	groupName  = "nbd_mc_group"

	cmdConnect     = 1
	cmdDisconnect  = 2
	cmdReconfigure = 3
	cmdLinkDead    = 4

	attrIndex       = 1
	attrSize        = 2
	attrBlockSize   = 3
	attrTimeout     = 4
	attrServerFlags = 5
	attrSockets     = 7
	attrDeadTimeout = 8
	attrBackend     = 10
	attrSockItem    = 1
	attrSockFD      = 1
)

const (
	// deadForEver stands for "no limit", because the kernel requires a limit.
	deadForEver = 100 * 365 * 24 * time.Hour
	// pollInterval is the interval at which the kernel checks whether the connection of an unanswered
	// request was lost or replaced. It applies to devices without a RequestTime. A shorter time would
	// fill the kernel's log, which gets a line for each check.
	pollInterval = 2 * time.Second
	// requestTimeOld is the fallback request timeout for old drivers, which do not detect replaced connections
	// (before Linux 5.8). It applies only to devices without a RequestTime.
	requestTimeOld = 5 * time.Second
	// maxSectors is the device's maximum request size in KiB. The driver's default is 128.
	maxSectors = 1024
	// settingTime limits each step of setting up a new device. A step may wait for requests in flight,
	// because udev is already reading the device. If the connection breaks at this stage, it is not
	// replaced, so the step could wait forever.
	settingTime = 20 * time.Second
)

// netlinkKernel talks to the driver through generic netlink. Each call has its own socket, so a
// call that the kernel blocks does not block the others.
type netlinkKernel struct {
	family genetlink.Family
	dead   chan int
	// index is that of the device that was last given a socket. Dead reports no other.
	index atomic.Int64
}

// openKernel returns this machine's driver.
func openKernel() (Kernel, error) {
	if err := loadModule(); err != nil {
		return nil, err
	}
	return openFamily(familyName)
}

// openFamily finds the driver by the name of its netlink family.
func openFamily(name string) (Kernel, error) {
	c, err := genetlink.Dial(nil)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	k := &netlinkKernel{dead: make(chan int, MaxConnections)}
	k.index.Store(-1)
	k.family, err = c.GetFamily(name)
	if err == nil {
		err = deadLinks.subscribe(k)
	} else if errors.Is(err, fs.ErrNotExist) {
		err = errNoNetlink
	}
	if err != nil {
		return nil, err
	}
	return k, nil
}

// errNoNetlink means that the driver is too old for netlink. There is no fallback to its ioctls:
// see docs/internals/decisions/0009-no-ioctl.md.
var errNoNetlink = block.Errorf(block.Unsupported,
	"this kernel's NBD driver has no netlink interface, which is needed to replace lost connections: use Linux 4.12 or newer, or `nbd-client` for a device that fails when its connection breaks")

// Dead implements Kernel.
func (k *netlinkKernel) Dead() <-chan int { return k.dead }

// Close implements Kernel.
func (k *netlinkKernel) Close() error { return deadLinks.unsubscribe(k) }

func indexOf(data []byte) (int, error) {
	ad, err := netlink.NewAttributeDecoder(data)
	if err != nil {
		return 0, err
	}
	index := -1
	for ad.Next() {
		if ad.Type() == attrIndex {
			index = int(ad.Uint32())
		}
	}
	if index < 0 {
		return 0, errors.Join(errors.New("no device index"), ad.Err())
	}
	return index, ad.Err()
}

// call sends one command. Pass answered as true if the kernel sends a reply to this command. If it is false,
// call asks for a netlink acknowledgement instead.
func (k *netlinkKernel) call(command uint8, answered bool, fill func(*netlink.AttributeEncoder)) ([]byte, error) {
	ae := netlink.NewAttributeEncoder()
	fill(ae)
	data, err := ae.Encode()
	if err != nil {
		return nil, err
	}
	c, err := genetlink.Dial(nil)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	if err := c.SetOption(netlink.ExtendedAcknowledge, true); err != nil && !errors.Is(err, unix.ENOPROTOOPT) {
		return nil, err
	}
	flags := netlink.Request
	if !answered {
		flags |= netlink.Acknowledge
	}
	m := genetlink.Message{Header: genetlink.Header{Command: command, Version: k.family.Version}, Data: data}
	out, err := c.Execute(m, k.family.ID, flags)
	switch {
	case errors.Is(err, unix.EPERM):
		return nil, block.Wrap(block.Denied, err, "the NBD driver requires CAP_SYS_ADMIN; run this as root")
	case errors.Is(err, unix.EBUSY):
		return nil, block.Wrap(block.Busy, err, "NBD driver")
	case err != nil || len(out) == 0:
		return nil, err
	}
	return out[0].Data, nil
}

func sockets(ae *netlink.AttributeEncoder, fds ...int) {
	ae.Nested(attrSockets, func(list *netlink.AttributeEncoder) error {
		for _, fd := range fds {
			list.Nested(attrSockItem, func(item *netlink.AttributeEncoder) error {
				item.Uint32(attrSockFD, uint32(fd))
				return nil
			})
		}
		return nil
	})
}

func seconds(d time.Duration) uint64 { return uint64((d + time.Second - 1) / time.Second) }

// Connect implements Kernel.
func (k *netlinkKernel) Connect(s Setup) (int, error) {
	dead := s.DeadTime
	if dead == 0 {
		dead = deadForEver
	}
	answer, err := k.call(cmdConnect, true, func(ae *netlink.AttributeEncoder) {
		if s.Index >= 0 {
			ae.Uint32(attrIndex, uint32(s.Index))
		}
		ae.Uint64(attrSize, uint64(s.Bytes))
		ae.Uint64(attrBlockSize, uint64(s.BlockBytes))
		ae.Uint64(attrTimeout, seconds(s.RequestTime))
		ae.Uint64(attrDeadTimeout, seconds(dead))
		ae.Uint64(attrServerFlags, s.Flags)
		ae.String(attrBackend, s.Backend)
		sockets(ae, s.FDs...)
	})
	if err != nil {
		return -1, fmt.Errorf("connect an NBD device: %w", err)
	}
	index, err := indexOf(answer)
	if err != nil {
		return -1, fmt.Errorf("answer of the NBD driver: %w", err)
	}
	k.index.Store(int64(index))
	// Allow larger requests than the driver's default.
	err = within(settingTime, func() error { return setQueue(index, "max_sectors_kb", maxSectors) })
	if err == nil && s.RequestTime == 0 {
		if repeats(index) {
			err = within(settingTime, func() error { return k.Watch(index, pollInterval) })
		} else {
			err = k.RequestTime(index, s.Backend, requestTimeOld)
		}
	}
	if err != nil {
		return -1, errors.Join(err, k.Disconnect(index))
	}
	return index, nil
}

// within runs f and returns its error. If f takes longer than limit, within returns Unavailable and
// f continues.
func within(limit time.Duration, f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case err := <-done:
		return err
	case <-timer.C:
		return block.Errorf(block.Unavailable, "the volume did not answer the first requests within %v", limit)
	}
}

// setQueue sets an attribute of the device's queue.
func setQueue(index int, attribute string, value int64) error {
	path := filepath.Join(sysBlock, deviceName(index), "queue", attribute)
	return os.WriteFile(path, strconv.AppendInt(nil, value, 10), 0)
}

// repeats reports whether the driver resends a request whose connection was replaced, even if the device
// has no request time. Linux 5.8 and later do. To find out, repeats looks for the sysfs file "backend",
// which Linux has had since 5.14.
func repeats(index int) bool {
	_, err := os.Stat(filepath.Join(sysBlock, deviceName(index), "backend"))
	return err == nil
}

// RequestTime implements Kernel.
func (k *netlinkKernel) RequestTime(index int, backend string, d time.Duration) error {
	_, err := k.call(cmdReconfigure, false, func(ae *netlink.AttributeEncoder) {
		ae.Uint32(attrIndex, uint32(index))
		ae.String(attrBackend, backend)
		ae.Uint64(attrTimeout, seconds(d))
	})
	if err != nil {
		return fmt.Errorf("set the request time of %s: %w", devicePath(index), err)
	}
	return nil
}

// Lost implements Kernel. It sets a request time, so that the driver requeues a request at its next check
// instead of waiting on the dead connection. Reconnect needs a request time too: without one, it cannot see
// whether the kernel has adopted a socket (see the function taken).
func (k *netlinkKernel) Lost(index int, backend string) error {
	if !repeats(index) {
		return nil
	}
	return k.RequestTime(index, backend, pollInterval)
}

// Restored implements Kernel. It also clears the socket's send timeout: the driver has set that to the
// request time, which would break the connection to a server that reads slowly.
func (k *netlinkKernel) Restored(index int, backend string, fd int) error {
	if !repeats(index) {
		return nil
	}
	if fd >= 0 {
		if err := unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_SNDTIMEO, &unix.Timeval{}); err != nil {
			return os.NewSyscallError("setsockopt", err)
		}
	}
	return k.RequestTime(index, backend, 0)
}

// Watch implements Kernel. The driver resets the age at which it checks requests to 30 s whenever a request time
// is set. Since Linux 6.11, this call waits for requests in flight. The wait was removed in 6.12.121, 6.18.y and
// 6.19.
func (k *netlinkKernel) Watch(index int, age time.Duration) error {
	if !repeats(index) {
		return nil
	}
	return setQueue(index, "io_timeout", age.Milliseconds())
}

// Reconnect implements Kernel.
func (k *netlinkKernel) Reconnect(index int, backend string, fd int) (bool, error) {
	k.index.Store(int64(index))
	_, err := k.call(cmdReconfigure, false, func(ae *netlink.AttributeEncoder) {
		ae.Uint32(attrIndex, uint32(index))
		ae.String(attrBackend, backend)
		sockets(ae, fd)
	})
	if err != nil {
		return false, fmt.Errorf("reconnect %s: %w", devicePath(index), err)
	}
	return taken(fd)
}

// taken reports whether the kernel has adopted the socket for a device. It can tell because the kernel
// sets the socket's send timeout to the device's timeout.
func taken(fd int) (bool, error) {
	tv, err := unix.GetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_SNDTIMEO)
	if err != nil {
		return false, os.NewSyscallError("getsockopt", err)
	}
	return tv.Sec > 0, nil
}

// Settle implements Kernel. It rewrites a queue attribute, which waits for the requests in flight (since
// Linux 6.12). Resize waits for them too (since 6.9), but holds the driver's lock meanwhile. Settle does
// not hold that lock.
func (k *netlinkKernel) Settle(index int) error { return setQueue(index, "max_sectors_kb", maxSectors) }

// Resize implements Kernel.
func (k *netlinkKernel) Resize(index int, backend string, bytes int64) error {
	_, err := k.call(cmdReconfigure, false, func(ae *netlink.AttributeEncoder) {
		ae.Uint32(attrIndex, uint32(index))
		ae.String(attrBackend, backend)
		ae.Uint64(attrSize, uint64(bytes))
	})
	return err
}

// Disconnect implements Kernel.
func (k *netlinkKernel) Disconnect(index int) error {
	_, err := k.call(cmdDisconnect, false, func(ae *netlink.AttributeEncoder) { ae.Uint32(attrIndex, uint32(index)) })
	if err != nil {
		return fmt.Errorf("disconnect %s: %w", devicePath(index), err)
	}
	return nil
}

// Connected implements Kernel.
func (k *netlinkKernel) Connected(index int, backend string) bool { return connected(index, backend) }

// Find implements Kernel.
func (k *netlinkKernel) Find(backend string) (int, bool) { return find(backend) }
