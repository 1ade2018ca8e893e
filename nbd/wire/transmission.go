package wire

// Headers says how requests and replies are framed, as negotiated in the handshake.
type Headers uint8

const (
	// SimpleReplies is the protocol without any extension.
	SimpleReplies Headers = iota
	// StructuredReplies are used for READ and BLOCK_STATUS. Other replies are simple.
	StructuredReplies
	// ExtendedHeaders are used on all requests and replies, and all replies are structured.
	ExtendedHeaders
)

func (h Headers) String() string {
	switch h {
	case SimpleReplies:
		return "simple"
	case StructuredReplies:
		return "structured"
	}
	return "extended"
}

// RequestLen returns the length of a request's header.
func (h Headers) RequestLen() int {
	if h == ExtendedHeaders {
		return ExtRequestLen
	}
	return RequestLen
}

// Structured reports whether the answer to c consists of chunks.
func (h Headers) Structured(c Command) bool {
	return h == ExtendedHeaders || h == StructuredReplies && (c == CmdRead || c == CmdBlockStatus)
}

// Request is the header of a request. A write is followed by Length bytes of payload. With extended
// headers, so is any request that has FlagPayloadLen.
type Request struct {
	Flags   CommandFlags
	Command Command
	// Cookie identifies the request. Its replies contain it.
	Cookie uint64
	Offset uint64
	// Length has 32 bits unless there are extended headers.
	Length uint64
}

// AppendRequest appends the header of a request.
func AppendRequest(dst []byte, h Headers, r Request) []byte {
	magic := uint32(magicRequest)
	if h == ExtendedHeaders {
		magic = magicExtRequest
	}
	dst = be.AppendUint32(dst, magic)
	dst = be.AppendUint16(dst, uint16(r.Flags))
	dst = be.AppendUint16(dst, uint16(r.Command))
	dst = be.AppendUint64(dst, r.Cookie)
	dst = be.AppendUint64(dst, r.Offset)
	if h == ExtendedHeaders {
		return be.AppendUint64(dst, r.Length)
	}
	return be.AppendUint32(dst, uint32(r.Length))
}

// ParseRequest parses the first h.RequestLen bytes of p. p must be at least that long. It allocates
// memory only for an error.
func ParseRequest(p []byte, h Headers) (r Request, err error) {
	_ = p[RequestLen-1]
	magic := be.Uint32(p)
	switch {
	case h == ExtendedHeaders && magic == magicExtRequest:
		r.Length = be.Uint64(p[24:])
	case h != ExtendedHeaders && magic == magicRequest:
		r.Length = uint64(be.Uint32(p[24:]))
	default:
		return r, malformed("request magic is %#x", magic)
	}
	r.Flags = CommandFlags(be.Uint16(p[4:]))
	r.Command = Command(be.Uint16(p[6:]))
	r.Cookie = be.Uint64(p[8:])
	r.Offset = be.Uint64(p[16:])
	return r, nil
}

// AppendStatusPayload appends the payload of a BLOCK_STATUS request that names metadata contexts.
func AppendStatusPayload(dst []byte, length uint64, contexts ...uint32) []byte {
	dst = be.AppendUint64(dst, length)
	for _, id := range contexts {
		dst = be.AppendUint32(dst, id)
	}
	return dst
}

// ParseStatusPayload parses the payload of a BLOCK_STATUS request that names metadata contexts.
func ParseStatusPayload(p []byte) (length uint64, contexts []uint32, err error) {
	if len(p) < 8 || len(p)%4 != 0 {
		return 0, nil, malformed("block status payload of %d bytes", len(p))
	}
	length = be.Uint64(p)
	for p = p[8:]; len(p) > 0; p = p[4:] {
		contexts = append(contexts, be.Uint32(p))
	}
	return length, contexts, nil
}

// To says which request a reply answers, and how the reply is framed.
type To struct {
	Cookie uint64
	// Offset is the offset of the request. Extended headers repeat it.
	Offset  uint64
	Headers Headers
}

// AppendSimpleReply appends a simple reply. The data of a successful read follows it.
func AppendSimpleReply(dst []byte, cookie uint64, e Errno) []byte {
	dst = be.AppendUint32(dst, magicSimple)
	dst = be.AppendUint32(dst, uint32(e))
	return be.AppendUint64(dst, cookie)
}

// Reply is the header of a simple reply, or of a chunk of a structured reply.
type Reply struct {
	Cookie uint64
	// Simple is true for a simple reply, which uses Errno. A chunk uses Type and Length instead.
	Simple bool
	Errno  Errno
	// Done marks the last chunk. It is always set for a simple reply.
	Done   bool
	Type   ChunkType
	Length uint64
	// Offset is the offset of the request. It is set only with extended headers.
	Offset uint64
}

// ReplyLen returns the length of a reply's header, given its first four bytes. If they do not start
// a reply, it returns 0.
func ReplyLen(magic []byte) int {
	switch be.Uint32(magic) {
	case magicSimple:
		return SimpleReplyLen
	case magicStructured:
		return ChunkHeaderLen
	case magicExtReply:
		return ExtChunkHeaderLen
	}
	return 0
}

// ParseReply parses a header of ReplyLen bytes. The Length of a chunk is what the peer claims, and
// the caller must check it. ParseReply allocates memory only for an error.
func ParseReply(p []byte) (r Reply, err error) {
	switch {
	case len(p) == SimpleReplyLen && be.Uint32(p) == magicSimple:
		return Reply{Simple: true, Done: true, Errno: Errno(be.Uint32(p[4:])), Cookie: be.Uint64(p[8:])}, nil
	case len(p) == ChunkHeaderLen && be.Uint32(p) == magicStructured:
		r.Length = uint64(be.Uint32(p[16:]))
	case len(p) == ExtChunkHeaderLen && be.Uint32(p) == magicExtReply:
		r.Offset, r.Length = be.Uint64(p[16:]), be.Uint64(p[24:])
	default:
		return r, malformed("not a reply")
	}
	r.Done, r.Type, r.Cookie = be.Uint16(p[4:])&ChunkDone != 0, ChunkType(be.Uint16(p[6:])), be.Uint64(p[8:])
	return r, nil
}

func appendChunk(dst []byte, to To, done bool, t ChunkType, n int) []byte {
	magic := uint32(magicStructured)
	if to.Headers == ExtendedHeaders {
		magic = magicExtReply
	}
	dst = be.AppendUint32(dst, magic)
	var flags uint16
	if done {
		flags = ChunkDone
	}
	dst = be.AppendUint16(dst, flags)
	dst = be.AppendUint16(dst, uint16(t))
	dst = be.AppendUint64(dst, to.Cookie)
	if to.Headers == ExtendedHeaders {
		dst = be.AppendUint64(dst, to.Offset)
		return be.AppendUint64(dst, uint64(n))
	}
	return be.AppendUint32(dst, uint32(n))
}

// AppendNone appends an empty last chunk.
func AppendNone(dst []byte, to To) []byte {
	return appendChunk(dst, to, true, ChunkNone, 0)
}

// AppendOffsetData appends the header of a chunk with n bytes read at off. The data follows it.
func AppendOffsetData(dst []byte, to To, done bool, off uint64, n int) []byte {
	dst = appendChunk(dst, to, done, ChunkOffsetData, OffsetDataLen+n)
	return be.AppendUint64(dst, off)
}

// AppendOffsetHole appends a chunk that says that the n bytes at off are zero.
func AppendOffsetHole(dst []byte, to To, done bool, off uint64, n int) []byte {
	dst = appendChunk(dst, to, done, ChunkOffsetHole, OffsetHoleLen)
	dst = be.AppendUint64(dst, off)
	return be.AppendUint32(dst, uint32(n))
}

// ParseOffset parses the offset at the start of an OffsetData chunk. If hole is set, it parses the
// offset and length of an OffsetHole chunk, which must be all of p.
func ParseOffset(p []byte, hole bool) (off uint64, n uint32, err error) {
	switch {
	case hole && len(p) == OffsetHoleLen:
		return be.Uint64(p), be.Uint32(p[8:]), nil
	case !hole && len(p) >= OffsetDataLen:
		return be.Uint64(p), 0, nil
	}
	return 0, 0, malformed("content chunk of %d bytes", len(p))
}

// AppendError appends the last chunk of a failed reply. text is a human-readable message.
func AppendError(dst []byte, to To, e Errno, text string) []byte {
	text = Cut(text)
	dst = appendChunk(dst, to, true, ChunkError, 6+len(text))
	dst = be.AppendUint32(dst, uint32(e))
	dst = be.AppendUint16(dst, uint16(len(text)))
	return append(dst, text...)
}

// AppendErrorOffset appends a chunk that says that the read failed at off.
func AppendErrorOffset(dst []byte, to To, done bool, e Errno, text string, off uint64) []byte {
	text = Cut(text)
	dst = appendChunk(dst, to, done, ChunkErrorOffset, 14+len(text))
	dst = be.AppendUint32(dst, uint32(e))
	dst = be.AppendUint16(dst, uint16(len(text)))
	dst = append(dst, text...)
	return be.AppendUint64(dst, off)
}

// ParseError parses the content of an error chunk. It treats unknown error types like ChunkError
// and ignores whatever follows the text.
func ParseError(t ChunkType, p []byte) (e Errno, text string, off uint64, err error) {
	if len(p) < 6 {
		return 0, "", 0, malformed("error chunk of %d bytes", len(p))
	}
	e = Errno(be.Uint32(p))
	n := int(be.Uint16(p[4:]))
	rest := len(p) - 6 - n
	if e == 0 || rest < 0 || t == ChunkErrorOffset && rest != 8 || t == ChunkError && rest != 0 {
		return 0, "", 0, malformed("error chunk of %d bytes with %d bytes of text", len(p), n)
	}
	if text, err = checkString(p[6:6+n], "error text"); err != nil {
		return 0, "", 0, err
	}
	if t == ChunkErrorOffset {
		off = be.Uint64(p[6+n:])
	}
	return e, text, off, nil
}

// State is an extent of a metadata context.
type State struct {
	// Length and Flags have 32 bits unless there are extended headers.
	Length uint64
	Flags  uint64
}

// AppendBlockStatus appends a block status chunk.
func AppendBlockStatus(dst []byte, to To, done bool, context uint32, states []State) []byte {
	if to.Headers == ExtendedHeaders {
		dst = appendChunk(dst, to, done, ChunkBlockStatusExt, 8+len(states)*ExtExtentLen)
		dst = be.AppendUint32(dst, context)
		dst = be.AppendUint32(dst, uint32(len(states)))
		for _, s := range states {
			dst = be.AppendUint64(be.AppendUint64(dst, s.Length), s.Flags)
		}
		return dst
	}
	dst = appendChunk(dst, to, done, ChunkBlockStatus, 4+len(states)*ExtentLen)
	dst = be.AppendUint32(dst, context)
	for _, s := range states {
		dst = be.AppendUint32(be.AppendUint32(dst, uint32(s.Length)), uint32(s.Flags))
	}
	return dst
}

// ParseBlockStatus appends the extents of a block status chunk of type t to dst.
func ParseBlockStatus(dst []State, t ChunkType, p []byte) (context uint32, _ []State, err error) {
	head, each := 4, ExtentLen
	if t == ChunkBlockStatusExt {
		head, each = 8, ExtExtentLen
	}
	if len(p) < head+each || (len(p)-head)%each != 0 {
		return 0, dst, malformed("block status of %d bytes", len(p))
	}
	context = be.Uint32(p)
	if n := (len(p) - head) / each; t == ChunkBlockStatusExt && uint64(be.Uint32(p[4:])) != uint64(n) {
		return 0, dst, malformed("block status of %d extents says that it has %d", n, be.Uint32(p[4:]))
	}
	for p = p[head:]; len(p) > 0; p = p[each:] {
		s := State{uint64(be.Uint32(p)), uint64(be.Uint32(p[4:]))}
		if t == ChunkBlockStatusExt {
			s = State{be.Uint64(p), be.Uint64(p[8:])}
		}
		if s.Length == 0 {
			return 0, dst, malformed("empty extent")
		}
		dst = append(dst, s)
	}
	return context, dst, nil
}
