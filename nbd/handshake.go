package nbd

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"firn.io/firn/nbd/wire"
)

// handshake is the state of the option phase. It does no I/O of its own, and only calls Exports. Each call of
// h.option handles one option and appends the answer to the buffer h.out.
type handshake struct {
	exports callTracker
	open    func(name string) (*Export, error)
	flags   wire.ClientFlags
	options int
	// listed is how many exports the client was shown.
	listed int

	headers wire.Headers
	// contexts are the metadata contexts that the client has selected. The selection holds only for
	// the export contextsFor.
	contexts    []metaContext
	contextsFor string
	tls         tlsMode
	// session is zero if the client sent none.
	session Session
	// host is zero if the client did not send OptHost.
	host wire.Host

	out []byte
	// entered is the export that the client has opened and may now use. name is the name it asked for.
	entered *Export
	name    string
}

var (
	// errAborted means that the client sent NBD_OPT_ABORT and got its answer.
	errAborted = errors.New("client aborted the handshake")
)

// admit checks the header of an option before its n bytes of data are read. It reports whether to
// read them. If not, admit has already answered and the data is skipped.
func (h *handshake) admit(o wire.Option, n uint32) (read bool, err error) {
	if h.options++; h.options > maxOptions+optionsPerExport*h.listed {
		return false, fmt.Errorf("%w: %d options", wire.ErrMalformed, h.options)
	}
	switch {
	case h.flags&wire.ClientFixedNewstyle == 0 && o != wire.OptExportName:
		return false, fmt.Errorf("%w: option %d from a client without fixed newstyle", wire.ErrMalformed, o)
	case o == wire.OptExportName && n > wire.MaxName:
		return false, fmt.Errorf("%w: export name of %d bytes", wire.ErrMalformed, n)
	case n > maxSkipOption:
		return false, fmt.Errorf("%w: option %d with %d bytes of data", wire.ErrMalformed, o, n)
	case n > maxOptionBytes:
		h.refuse(o, wire.RepErrTooBig, fmt.Sprintf("an option has at most %d bytes", maxOptionBytes))
		return false, nil
	}
	return true, nil
}

// option answers an option. If it returns an error, the connection ends once h.out has been written.
func (h *handshake) option(ctx context.Context, o wire.Option, data []byte) error {
	if barred, err := h.barred(o); barred {
		return err
	}
	switch o {
	case wire.OptStartTLS:
		return h.startTLS(data)
	case wire.OptExportName:
		return h.exportName(data)
	case wire.OptAbort:
		h.ack(o)
		return errAborted
	case wire.OptList:
		h.list(ctx, data)
	case wire.OptInfo, wire.OptGo:
		h.infoOrGo(ctx, o, data)
	case wire.OptStructuredReply:
		if len(data) != 0 {
			h.refuse(o, wire.RepErrInvalid, "the option takes no data")
			return nil
		}
		if h.headers == wire.ExtendedHeaders {
			h.refuse(o, wire.RepErrExtHeaderReqd, "extended headers include structured replies")
			return nil
		}
		h.headers = wire.StructuredReplies
		h.ack(o)
	case wire.OptExtendedHeaders:
		if len(data) != 0 || h.headers == wire.ExtendedHeaders {
			h.refuse(o, wire.RepErrInvalid, "the option takes no data, and may be sent only once")
			return nil
		}
		h.headers = wire.ExtendedHeaders
		h.ack(o)
	case wire.OptListMetaContext, wire.OptSetMetaContext:
		h.metaContext(ctx, o, data)
	case wire.OptSession:
		session, err := wire.ParseSession(data)
		if err != nil {
			h.refuse(o, wire.RepErrInvalid, err.Error())
			return nil
		}
		h.session = session
		h.ack(o)
	case wire.OptHost:
		host, err := wire.ParseHost(data)
		if err != nil {
			h.refuse(o, wire.RepErrInvalid, err.Error())
			return nil
		}
		h.host = host
		h.ack(o)
	case wire.OptToken:
		h.exports.c.presented(string(data))
		h.ack(o)
	default:
		h.refuse(o, wire.RepErrUnsup, "the option is not supported")
	}
	return nil
}

func (h *handshake) reply(o wire.Option, r wire.OptReply, data []byte) {
	h.out = wire.AppendOptReply(h.out, o, r, data)
}

func (h *handshake) ack(o wire.Option) { h.reply(o, wire.RepAck, nil) }

func (h *handshake) refuse(o wire.Option, r wire.OptReply, text string) {
	h.reply(o, r, []byte(wire.Cut(text)))
}

// exportName handles NBD_OPT_EXPORT_NAME. That option has no error reply, so a refusal ends the connection.
func (h *handshake) exportName(data []byte) error {
	name, err := wire.ParseName(data)
	if err != nil {
		return err
	}
	e, err := h.open(name)
	if err != nil {
		return err
	}
	h.entered, h.name = e, name
	h.out = wire.AppendExportName(h.out, uint64(e.Info.Bytes), exportFlags(e.Info, h.headers),
		h.flags&wire.ClientNoZeroes == 0)
	return nil
}

func (h *handshake) list(ctx context.Context, data []byte) {
	if len(data) != 0 {
		h.refuse(wire.OptList, wire.RepErrInvalid, "the option takes no data")
		return
	}
	infos, err := h.exports.List(ctx)
	if err != nil {
		h.refuse(wire.OptList, refusalOf(err), err.Error())
		return
	}
	h.listed = max(h.listed, len(infos))
	for _, i := range infos {
		h.reply(wire.OptList, wire.RepServer, wire.AppendServer(nil, wire.Cut(i.Name), i.Description))
	}
	h.ack(wire.OptList)
}

func (h *handshake) infoOrGo(ctx context.Context, o wire.Option, data []byte) {
	r, err := wire.ParseInfoRequest(data)
	if err != nil {
		h.refuse(o, wire.RepErrInvalid, err.Error())
		return
	}
	var info Info
	if o == wire.OptGo {
		var e *Export
		if e, err = h.open(r.Name); err == nil {
			info, h.entered, h.name = e.Info, e, r.Name
		}
	} else if info, err = h.exports.Info(ctx, r.Name); err == nil && info.CutOff {
		h.refuse(o, wire.RepErrCutOff, "this server is cut off from its storage: use another one, or try again later")
		return
	}
	if err != nil {
		h.refuse(o, refusalOf(err), err.Error())
		return
	}
	h.reply(o, wire.RepInfo, wire.AppendInfoExport(nil, uint64(info.Bytes), exportFlags(info, h.headers)))
	h.reply(o, wire.RepInfo, wire.AppendInfoBlockSize(nil, blockSizes(info)))
	if r.Wants(wire.InfoName) {
		h.reply(o, wire.RepInfo, wire.AppendInfoText(nil, wire.InfoName, info.Name))
	}
	if r.Wants(wire.InfoDescription) && info.Description != "" {
		h.reply(o, wire.RepInfo, wire.AppendInfoText(nil, wire.InfoDescription, info.Description))
	}
	if r.Wants(wire.InfoTenure) && info.Tenure != 0 {
		h.reply(o, wire.RepInfo, wire.AppendInfoTenure(nil, info.Tenure, info.Others))
	}
	if r.Wants(wire.InfoRestricted) && info.Restricted {
		h.reply(o, wire.RepInfo, wire.AppendInfoText(nil, wire.InfoRestricted, ""))
	}
	h.ack(o)
}

// metaContext answers the options that list and select metadata contexts. A selection holds only
// for the export that it names. Each new selection, even a failed one, cancels the previous one.
func (h *handshake) metaContext(ctx context.Context, o wire.Option, data []byte) {
	set := o == wire.OptSetMetaContext
	r, err := wire.ParseMetaRequest(data)
	if set {
		h.contexts, h.contextsFor = nil, r.Export
	}
	if err == nil && h.headers == wire.SimpleReplies {
		err = fmt.Errorf("%w: metadata contexts need structured replies", wire.ErrMalformed)
	}
	if err != nil {
		h.refuse(o, wire.RepErrInvalid, err.Error())
		return
	}
	all, err := contextsOf(ctx, h.exports, r.Export)
	if err != nil {
		h.refuse(o, refusalOf(err), err.Error())
		return
	}
	for _, c := range all {
		match := func(query string) bool { return wire.MatchesContext(c.name, query, !set) }
		if !slices.ContainsFunc(r.Queries, match) && (set || len(r.Queries) > 0) {
			continue
		}
		id := uint32(0)
		if set {
			id, h.contexts = c.id, append(h.contexts, c)
		}
		h.reply(o, wire.RepMetaContext, wire.AppendMetaContext(nil, id, c.name))
	}
	h.ack(o)
}
