package rdma

import (
	"encoding/binary"
	"fmt"
	"io"
)

// The version and the limits of the protocol with a driver. ../ucx/driver.c has the same.
const (
	driverVersion = 1
	// maxChannels bounds the connections of a process that use RDMA. Further ones stay on TCP.
	maxChannels = 256
	// maxParts bounds the parts of a channel that are under way in one direction.
	maxParts = 256
	maxData  = 32 << 10
)

// Commands to a driver.
const (
	doOpen           = 1 + iota // answered with the channel's address
	doConnect                   // to the address in data
	doSendEager                 // a part
	doSendRendezvous            // a part; the send ends only when the other side has fetched it
	doReceive                   // a part
	doDescribe                  // answered with UCX's description of the endpoint
	doClose
)

// Events of a driver.
const (
	onReady    = 16 + iota // number is the version
	onAnswer               // in data
	onSent                 // a part
	onReceived             // a part
	onBroken               // data says why
	onClosed
)

// record is a command or an event. A part is named by its number, and its place in the arena.
type record struct {
	kind                            uint32
	channel, number, offset, length uint64
	data                            []byte
}

const recordBytes = 40

func (r record) append(dst []byte) []byte {
	dst = binary.NativeEndian.AppendUint32(dst, r.kind)
	dst = binary.NativeEndian.AppendUint32(dst, uint32(len(r.data)))
	for _, n := range [...]uint64{r.channel, r.number, r.offset, r.length} {
		dst = binary.NativeEndian.AppendUint64(dst, n)
	}
	return append(dst, r.data...)
}

func readRecord(in io.Reader) (record, error) {
	var b [recordBytes]byte
	if _, err := io.ReadFull(in, b[:]); err != nil {
		return record{}, err
	}
	e := binary.NativeEndian
	n := e.Uint32(b[4:])
	if n > maxData {
		return record{}, fmt.Errorf("a record of %d bytes", n)
	}
	r := record{e.Uint32(b[:]), e.Uint64(b[8:]), e.Uint64(b[16:]), e.Uint64(b[24:]), e.Uint64(b[32:]), make([]byte, n)}
	_, err := io.ReadFull(in, r.data)
	return r, err
}
