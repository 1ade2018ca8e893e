// Package rest serves the admin API as JSON over HTTP. Each request becomes a gRPC call with the caller's token, so
// the package decides nothing about access.
package rest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/web/rest/routes"
)

const (
	maxBodyBytes = 1 << 20
	// bodyTime is how long a JSON body may take to arrive, and how long an upload may stall.
	bodyTime        = time.Minute
	defaultPageSize = 500
	maxKeyBytes     = 255
)

// Config is what a Handler needs.
type Config struct {
	// Dial connects to an admin API that takes only tokens, and believes authz.FromHeader.
	Dial    func(context.Context) (net.Conn, error)
	Uploads *image.Uploads
}

// Handler serves the paths below /v1/.
type Handler struct {
	cfg    Config
	client *client.Client
	mux    *runtime.ServeMux
}

// New returns a handler. The caller closes it.
func New(cfg Config) (*Handler, error) {
	c, err := client.New(client.Config{Gateways: []string{"this-gateway:0"}, Interceptor: intercept,
		Dial: func(ctx context.Context, _ string) (net.Conn, error) { return cfg.Dial(ctx) }})
	if err != nil {
		return nil, err
	}
	mux := runtime.NewServeMux(
		runtime.WithMarshalerOption(runtime.MIMEWildcard, &codec{}),
		runtime.WithErrorHandler(handleError),
		runtime.WithRoutingErrorHandler(handleNoRoute),
		runtime.WithForwardResponseOption(locateJob),
		runtime.WithOutgoingHeaderMatcher(func(string) (string, bool) { return "", false }),
		runtime.WithUnescapingMode(runtime.UnescapingModeAllExceptReserved),
		runtime.WithDisablePathLengthFallback(),
	)
	h, ctx := &Handler{cfg: cfg, client: c, mux: mux}, context.Background()
	return h, errors.Join(
		routes.RegisterAccessHandlerClient(ctx, mux, c.Access),
		routes.RegisterAdminHandlerClient(ctx, mux, c.Admin),
		routes.RegisterAuditHandlerClient(ctx, mux, c.Audit),
		routes.RegisterBackupsHandlerClient(ctx, mux, c.Backups),
		routes.RegisterFilesHandlerClient(ctx, mux, c.Files),
		routes.RegisterHostsHandlerClient(ctx, mux, c.Hosts),
		routes.RegisterISCSIAdminHandlerClient(ctx, mux, c.ISCSI),
		routes.RegisterJobsHandlerClient(ctx, mux, c.Jobs),
		routes.RegisterLiveRestoresHandlerClient(ctx, mux, c.Live),
		routes.RegisterNotificationsHandlerClient(ctx, mux, c.Notify),
		routes.RegisterPoliciesHandlerClient(ctx, mux, c.Policies),
		routes.RegisterPreviewsHandlerClient(ctx, mux, c.Previews),
		routes.RegisterViewsHandlerClient(ctx, mux, c.Views),
		routes.RegisterQuotasHandlerClient(ctx, mux, c.Quotas),
		routes.RegisterRescueHandlerClient(ctx, mux, c.Rescue),
		routes.RegisterScrubsHandlerClient(ctx, mux, c.Scrubs),
		routes.RegisterServersHandlerClient(ctx, mux, c.Servers),
		routes.RegisterSnapshotsHandlerClient(ctx, mux, c.Snapshots),
		routes.RegisterStandbysHandlerClient(ctx, mux, c.Standbys),
		routes.RegisterStoresHandlerClient(ctx, mux, c.Stores),
		routes.RegisterTrashAdminHandlerClient(ctx, mux, c.Trash),
	)
}

// Close ends all calls.
func (h *Handler) Close() error { return h.client.Close() }

// exchange is the state of one request. The generated code sees it as the request's body.
type exchange struct {
	io.ReadCloser
	// caller is all the metadata that calls get. Other headers could make them pass for those of a gateway.
	caller metadata.MD
	query  url.Values
	// request is set once it has been decoded.
	request proto.Message
	// badBody keeps the error of decoding, of which the generated code passes on only the text.
	badBody error
}

type exchangeKey struct{}

func exchangeOf(ctx context.Context) *exchange { return ctx.Value(exchangeKey{}).(*exchange) }

// ServeHTTP implements http.Handler.
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w, finish := compress(w, r)
	defer finish()
	if r.Method == http.MethodGet && r.URL.Path == documentPath {
		serveDocument(w)
		return
	}
	x := &exchange{}
	r = r.Clone(context.WithValue(r.Context(), exchangeKey{}, x))
	err := x.identify(r)
	if m := uploadPath.FindStringSubmatch(r.URL.Path); err == nil && m != nil && r.Method == http.MethodPost {
		h.upload(w, r, m[1])
		return
	}
	if err == nil {
		err = x.read(w, r)
	}
	if err != nil {
		writeError(w, err)
		return
	}
	r.Body, r.Header, r.URL.RawQuery = x, http.Header{}, x.query.Encode()
	r.URL.RawPath = r.URL.EscapedPath() // otherwise the mux unescapes twice
	h.mux.ServeHTTP(w, r)
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' })
}

func (x *exchange) identify(r *http.Request) error {
	token := r.Header.Get("Authorization")
	if !strings.Contains(token, authz.TokenPrefix) || !isASCII(token) {
		return &failure{status: http.StatusUnauthorized, Code: "unauthenticated",
			Message: "this needs the header \"Authorization: Bearer TOKEN\": `firn token create` makes a token"}
	}
	x.caller = metadata.Pairs("authorization", token, authz.FromHeader, r.RemoteAddr)
	return nil
}

// read takes in a request. It refuses fields in a place where they would be ignored: a dry_run or a list of names
// that is overlooked deletes too much.
func (x *exchange) read(w http.ResponseWriter, r *http.Request) (err error) {
	if strings.Contains(r.URL.EscapedPath()+"/", "//") {
		return errNoRoute(r)
	}
	if key := r.Header.Get(api.IdempotencyKey); len(key) > maxKeyBytes || !isASCII(key) {
		return block.Errorf(block.Invalid,
			"Idempotency-Key must have at most %d ASCII characters: use a random UUID", maxKeyBytes)
	} else if key != "" {
		x.caller.Set(api.IdempotencyKey, key)
	}
	if x.query, err = parseQuery(r.URL.RawQuery); err != nil {
		return err
	}
	body, err := readBody(w, r)
	x.ReadCloser = io.NopCloser(bytes.NewReader(body))
	switch inQuery := r.Method == http.MethodGet || r.Method == http.MethodDelete; {
	case err != nil:
		return err
	case inQuery && len(body) > 0:
		return block.Errorf(block.Invalid, "%s takes no body: put the fields into the query", r.Method)
	case !inQuery && len(x.query) > 0:
		return block.Errorf(block.Invalid, "%s takes no query: put the fields into the JSON body", r.Method)
	}
	return nil
}

func readBody(w http.ResponseWriter, r *http.Request) ([]byte, error) {
	if r.ContentLength == 0 {
		return nil, nil
	}
	conn := http.NewResponseController(w)
	_ = conn.SetReadDeadline(time.Now().Add(bodyTime)) // fails only without a connection
	body, err := io.ReadAll(io.LimitReader(r.Body, maxBodyBytes+1))
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "the body has not arrived whole, so nothing was done")
	}
	if len(body) > maxBodyBytes {
		return nil, &failure{status: http.StatusRequestEntityTooLarge, Code: "invalid",
			Message: "the body is larger than 1 MiB: split the request"}
	}
	_ = conn.SetReadDeadline(time.Time{})
	return body, nil
}

// intercept completes each call that is made for an HTTP request.
func intercept(ctx context.Context, method string, request, response any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	x := exchangeOf(ctx)
	if _, routed := runtime.RPCMethod(ctx); routed {
		x.request = request.(proto.Message)
		m := x.request.ProtoReflect()
		if err := checkQuery(x.query, m.Descriptor()); err != nil {
			return err
		}
		if _, err := proto.Marshal(x.request); err != nil {
			return block.Errorf(block.Invalid, "the address has text that is not UTF-8: check how it was escaped")
		}
		if f := m.Descriptor().Fields().ByName("page_size"); f != nil && !m.Has(f) {
			m.Set(f, protoreflect.ValueOfUint32(defaultPageSize))
		}
	}
	return invoke(metadata.NewOutgoingContext(ctx, x.caller), method, request, response, conn, options...)
}

// locateJob names the job that a request has started in the header Location.
func locateJob(ctx context.Context, w http.ResponseWriter, answer proto.Message) error {
	var id string
	switch r := exchangeOf(ctx).request.(type) {
	case *api.StartJobRequest:
		id = answer.(*api.Job).Id
	case *api.RestoreLiveRequest:
		id = answer.(*api.RestoreLiveResponse).JobId
	case *api.DrainRequest:
		if id = fmt.Sprint(api.JobDrain, "-", r.Node); r.Undo || r.DryRun {
			id = ""
		} else if r.Disk != "" {
			id = fmt.Sprintf("%s-%.8s", api.JobDrain, strings.ToLower(r.Disk))
		}
	}
	if id != "" {
		w.Header().Set("Location", "/v1/jobs/"+id)
	}
	return nil
}
