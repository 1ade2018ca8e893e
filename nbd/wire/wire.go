// Package wire encodes and decodes the messages of the NBD protocol. It does no I/O and keeps no
// state. All numbers are big-endian. The specification is doc/proto.md of
// github.com/NetworkBlockDevice/nbd.
//
// The Append functions extend dst, as append does. The Parse functions never modify or keep their
// input, but a []byte that they return points into it.
package wire

import (
	"errors"
	"fmt"
)

// The magic numbers.
const (
	magicNBD        = 0x4e42444d41474943 // "NBDMAGIC"
	magicOption     = 0x49484156454f5054 // "IHAVEOPT"
	magicOptReply   = 0x0003e889045565a9
	magicRequest    = 0x25609513
	magicSimple     = 0x67446698
	magicStructured = 0x668e33ef
	magicExtRequest = 0x21e41c71
	magicExtReply   = 0x6e8a278c
)

// Lengths of fixed parts, and limits of the protocol, in bytes.
const (
	GreetingLen       = 18
	ClientFlagsLen    = 4
	OptionHeaderLen   = 16
	OptReplyHeaderLen = 20
	RequestLen        = 28
	SimpleReplyLen    = 16
	ChunkHeaderLen    = 20
	OffsetDataLen     = 8
	OffsetHoleLen     = 12
	ExtentLen         = 8
	// Lengths with extended headers.
	ExtRequestLen     = 32
	ExtChunkHeaderLen = 32
	ExtExtentLen      = 16
	// ExportNamePad is how many zero bytes follow the answer to EXPORT_NAME, unless both sides sent
	// NO_ZEROES.
	ExportNamePad = 124
	// MaxName limits every string.
	MaxName = 4096
	// MaxPayload is the largest request or data reply that every peer accepts.
	MaxPayload = 32 << 20
)

// ErrMalformed is wrapped by every error of this package that the peer caused.
var ErrMalformed = errors.New("malformed NBD message")

func malformed(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrMalformed, fmt.Sprintf(format, args...))
}

// HandshakeFlags are sent by the server in its greeting.
type HandshakeFlags uint16

const (
	FixedNewstyle HandshakeFlags = 1 << 0
	NoZeroes      HandshakeFlags = 1 << 1
)

// ClientFlags are the client's answer to HandshakeFlags.
type ClientFlags uint32

const (
	ClientFixedNewstyle ClientFlags = 1 << 0
	ClientNoZeroes      ClientFlags = 1 << 1
)

// Option is a client's request during the handshake.
type Option uint32

const (
	OptExportName      Option = 1
	OptAbort           Option = 2
	OptList            Option = 3
	OptStartTLS        Option = 5
	OptInfo            Option = 6
	OptGo              Option = 7
	OptStructuredReply Option = 8
	OptListMetaContext Option = 9
	OptSetMetaContext  Option = 10
	OptExtendedHeaders Option = 11
	// OptSession is Firn's own option ("FIRN"). Its data is a Session. Other servers answer it with
	// RepErrUnsup.
	OptSession Option = 0x4649524e
	// OptHost is Firn's own option ("FIRH"). Its data is a Host.
	OptHost Option = 0x46495248
	// OptToken is Firn's own option ("FIRT"). Its data is a secret that says who the client is.
	OptToken Option = 0x46495254
)

// TokenProtocol is the protocol that a client names in the TLS handshake (ALPN) if it will send OptToken in place of
// a certificate.
const TokenProtocol = "firn-nbd-token"

// OptReply is the type of an answer to an Option.
type OptReply uint32

const (
	RepAck         OptReply = 1
	RepServer      OptReply = 2
	RepInfo        OptReply = 3
	RepMetaContext OptReply = 4

	repErr              = OptReply(1 << 31)
	RepErrUnsup         = repErr | 1
	RepErrPolicy        = repErr | 2
	RepErrInvalid       = repErr | 3
	RepErrPlatform      = repErr | 4
	RepErrTLSRequired   = repErr | 5
	RepErrUnknown       = repErr | 6
	RepErrShutdown      = repErr | 7
	RepErrBlockSizeReqd = repErr | 8
	RepErrTooBig        = repErr | 9
	RepErrExtHeaderReqd = repErr | 10
	// RepErrReplaced is a refusal specific to Firn. Another host has taken over the export, and this
	// device will never be admitted again.
	RepErrReplaced = repErr | 0x4649
	// RepErrCutOff is a refusal specific to Firn. The server cannot reach its storage, but another one may.
	RepErrCutOff = repErr | 0x464a
)

// IsError reports whether the reply refuses the option.
func (r OptReply) IsError() bool { return r&repErr != 0 }

// InfoType is a type of information about an export.
type InfoType uint16

const (
	InfoExport      InfoType = 0
	InfoName        InfoType = 1
	InfoDescription InfoType = 2
	InfoBlockSize   InfoType = 3
	// InfoTenure is Firn's own: see AppendInfoTenure.
	InfoTenure InfoType = 0x4649
	// InfoRestricted is Firn's own, and has no data. It says that the export is read-only just for this client.
	InfoRestricted InfoType = 0x4652
)

// ExportFlags are the transmission flags of an export.
type ExportFlags uint16

const (
	HasFlags        ExportFlags = 1 << 0
	ReadOnly        ExportFlags = 1 << 1
	SendFlush       ExportFlags = 1 << 2
	SendFUA         ExportFlags = 1 << 3
	Rotational      ExportFlags = 1 << 4
	SendTrim        ExportFlags = 1 << 5
	SendWriteZeroes ExportFlags = 1 << 6
	SendDF          ExportFlags = 1 << 7
	CanMultiConn    ExportFlags = 1 << 8
	SendResize      ExportFlags = 1 << 9
	SendCache       ExportFlags = 1 << 10
	SendFastZero    ExportFlags = 1 << 11
	// BlockStatusPayload allows BLOCK_STATUS to name metadata contexts. It requires extended
	// headers.
	BlockStatusPayload ExportFlags = 1 << 12
)

// Command is the type of a request in the transmission phase.
type Command uint16

const (
	CmdRead        Command = 0
	CmdWrite       Command = 1
	CmdDisc        Command = 2
	CmdFlush       Command = 3
	CmdTrim        Command = 4
	CmdCache       Command = 5
	CmdWriteZeroes Command = 6
	CmdBlockStatus Command = 7
	// NumCommands is one more than the highest known command.
	NumCommands = 8
)

var commandNames = [NumCommands]string{"read", "write", "disconnect", "flush", "trim", "cache", "write_zeroes",
	"block_status"}

func (c Command) String() string {
	if c < NumCommands {
		return commandNames[c]
	}
	return fmt.Sprintf("command %d", uint16(c))
}

// CommandFlags modify a request.
type CommandFlags uint16

const (
	FlagFUA      CommandFlags = 1 << 0
	FlagNoHole   CommandFlags = 1 << 1
	FlagDF       CommandFlags = 1 << 2
	FlagReqOne   CommandFlags = 1 << 3
	FlagFastZero CommandFlags = 1 << 4
	// FlagPayloadLen is used with extended headers. It means that Length is the length of a
	// payload. A write always sets it.
	FlagPayloadLen CommandFlags = 1 << 5
)

// AllowedFlags returns the flags that are valid for c. FUA is accepted on every command once the
// server offers it.
func (h Headers) AllowedFlags(c Command) CommandFlags {
	f := FlagFUA
	switch {
	case c == CmdRead && h != SimpleReplies:
		f |= FlagDF
	case c == CmdWrite && h == ExtendedHeaders:
		f |= FlagPayloadLen
	case c == CmdWriteZeroes:
		f |= FlagNoHole | FlagFastZero
	case c == CmdBlockStatus:
		f |= FlagReqOne
	}
	return f
}

// ChunkType is the type of a structured reply's chunk.
type ChunkType uint16

const (
	ChunkNone        ChunkType = 0
	ChunkOffsetData  ChunkType = 1
	ChunkOffsetHole  ChunkType = 2
	ChunkBlockStatus ChunkType = 5
	// ChunkBlockStatusExt is used instead of ChunkBlockStatus if extended headers were negotiated.
	ChunkBlockStatusExt ChunkType = 6
	chunkErr                      = ChunkType(1 << 15)
	ChunkError                    = chunkErr | 1
	ChunkErrorOffset              = chunkErr | 2
)

// IsStatus reports whether the chunk contains extents of a metadata context.
func (t ChunkType) IsStatus() bool { return t == ChunkBlockStatus || t == ChunkBlockStatusExt }

// IsError reports whether the chunk contains an Errno.
func (t ChunkType) IsError() bool { return t&chunkErr != 0 }

// ChunkDone marks the last chunk of a reply.
const ChunkDone uint16 = 1 << 0

// Flags of an extent in the metadata context base:allocation.
const (
	StateHole uint64 = 1 << 0
	StateZero uint64 = 1 << 1
)

// Errno is an error number of the protocol, and a Go error. 0 means success and is never returned
// as an error.
type Errno uint32

const (
	EPERM     Errno = 1
	EIO       Errno = 5
	ENOMEM    Errno = 12
	EINVAL    Errno = 22
	ENOSPC    Errno = 28
	EOVERFLOW Errno = 75
	ENOTSUP   Errno = 95
	ESHUTDOWN Errno = 108
)

// Errnos are all error numbers of the protocol.
var Errnos = [...]Errno{EPERM, EIO, ENOMEM, EINVAL, ENOSPC, EOVERFLOW, ENOTSUP, ESHUTDOWN}

func (e Errno) String() string {
	switch e {
	case EPERM:
		return "EPERM"
	case EIO:
		return "EIO"
	case ENOMEM:
		return "ENOMEM"
	case EINVAL:
		return "EINVAL"
	case ENOSPC:
		return "ENOSPC"
	case EOVERFLOW:
		return "EOVERFLOW"
	case ENOTSUP:
		return "ENOTSUP"
	case ESHUTDOWN:
		return "ESHUTDOWN"
	}
	return fmt.Sprintf("errno %d", uint32(e))
}

func (e Errno) Error() string { return "NBD " + e.String() }
