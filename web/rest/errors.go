package rest

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strconv"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// failure is an error as the caller gets it.
type failure struct {
	status  int
	Code    string `json:"code"`
	Message string `json:"message"`
	Field   string `json:"field,omitempty"`
}

func (f *failure) Error() string { return f.Message }

// kinds never change, since scripts rely on them.
var kinds = map[block.Kind]failure{
	block.Invalid:     {status: http.StatusBadRequest, Code: "invalid"},
	block.OutOfRange:  {status: http.StatusBadRequest, Code: "out_of_range"},
	block.Denied:      {status: http.StatusForbidden, Code: "denied"},
	block.NotFound:    {status: http.StatusNotFound, Code: "not_found"},
	block.Exists:      {status: http.StatusConflict, Code: "exists"},
	block.Busy:        {status: http.StatusConflict, Code: "busy"},
	block.ReadOnly:    {status: http.StatusConflict, Code: "read_only"},
	block.Fenced:      {status: http.StatusConflict, Code: "fenced"},
	block.Canceled:    {status: http.StatusConflict, Code: "canceled"},
	block.Internal:    {status: http.StatusInternalServerError, Code: "internal"},
	block.Corrupt:     {status: http.StatusInternalServerError, Code: "corrupt"},
	block.Unsupported: {status: http.StatusNotImplemented, Code: "unsupported"},
	block.Unavailable: {status: http.StatusServiceUnavailable, Code: "unavailable"},
	block.NoSpace:     {status: http.StatusInsufficientStorage, Code: "no_space"},
}

func invalid(field, format string, args ...any) *failure {
	f := kinds[block.Invalid]
	f.Field, f.Message = field, fmt.Sprintf(format, args...)
	return &f
}

// failureOf converts the error of a request, which may be nil.
func failureOf(err error, request proto.Message) *failure {
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	f := cmp.Or(kinds[block.KindOf(err)], kinds[block.Internal])
	if f.Message = err.Error(); request != nil {
		f.Field = fieldAtFault(err, request)
	}
	return &f
}

func writeError(w http.ResponseWriter, err error) {
	f := failureOf(err, nil)
	if f.status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(f.status)
	_ = json.NewEncoder(w).Encode(f) // fails only if the caller has left
}

// parameter finds the field in what grpc-gateway says about a path or a query.
var parameter = regexp.MustCompile(`(?:field "|list "|parameter: )(\w+)`)

func handleError(ctx context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter,
	_ *http.Request, err error) {
	x := exchangeOf(ctx)
	switch st := status.Convert(err); {
	case x.badBody != nil:
		err = x.badBody
	case x.request == nil:
		err = invalid("", "%.400s", st.Message())
		if m := parameter.FindStringSubmatch(st.Message()); m != nil {
			err = errParameter(m[1])
		}
	case len(st.Details()) == 0 && (st.Code() == codes.Unavailable || st.Code() == codes.DeadlineExceeded):
		err = block.Errorf(block.Unavailable,
			"the gateway is stopping, or has not finished in time; a change may still take effect. /v1/health may show why")
	}
	writeError(w, failureOf(err, x.request))
}

func errParameter(field string) error {
	return invalid(field, "%s has a value of the wrong type, or too many: see %s", field, documentPath)
}

// errNoRoute has a code of its own, so that no script takes a wrong address for a volume that is gone.
func errNoRoute(r *http.Request) *failure {
	return &failure{status: http.StatusNotFound, Code: "no_route",
		Message: fmt.Sprintf("there is no route %.20s %.200s: see %s", r.Method, r.URL.EscapedPath(), documentPath)}
}

func handleNoRoute(_ context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter,
	r *http.Request, httpStatus int) {
	f := errNoRoute(r)
	f.status = httpStatus
	writeError(w, f)
}

// subjects are the words by which messages speak of fields. The first match counts.
var subjects = []struct {
	words *regexp.Regexp
	field string
}{
	{regexp.MustCompile(`^block size`), "block_size"},
	{regexp.MustCompile(`\bsize\b|\bshrink`), "size_bytes"},
	{regexp.MustCompile(`\breplicas\b`), "replicas"},
	{regexp.MustCompile(`\bquota\b`), "quota_bytes"},
	{regexp.MustCompile(`(?i)\biops\b`), "iops_limit"},
	{regexp.MustCompile(`\bbandwidth\b`), "bandwidth_limit"},
	{regexp.MustCompile(`\bschedule\b`), "schedule"},
	{regexp.MustCompile(`\bsecret\b`), "secret"},
}

var quoted = regexp.MustCompile(`"(\\.|[^"\\])*"`)

// fieldAtFault returns the field of a request that an error of the API is about, or "". The API's errors have only a
// kind and a text, also those that older gateways pass back.
func fieldAtFault(err error, request proto.Message) string {
	if r, ok := request.(*api.RestoreLiveRequest); ok {
		if field := fieldAtFault(err, r.Volume); field != "" {
			return "volume." + field
		}
	}
	m := request.ProtoReflect()
	switch block.KindOf(err) {
	case block.Exists:
		return cmp.Or(newName(m), quotedField(err.Error(), m))
	case block.NotFound:
		return quotedField(err.Error(), m)
	case block.Invalid, block.OutOfRange:
		words := quoted.ReplaceAllString(err.Error(), "")
		for _, s := range subjects {
			if fieldAt(m.Descriptor(), s.field) != nil && s.words.MatchString(words) {
				return s.field
			}
		}
		if field := quotedField(err.Error(), m); field != "" || !strings.Contains(words, " name") {
			return field
		}
		return newName(m)
	}
	return ""
}

// newName returns the field that names what a request creates, or "".
func newName(m protoreflect.Message) string {
	if _, clone := m.Interface().(*api.CloneSnapshotRequest); clone {
		return "volume"
	}
	for _, field := range []string{"new_name", "name"} {
		if fieldAt(m.Descriptor(), field) != nil {
			return field
		}
	}
	return ""
}

// quotedField returns the field whose value is the first thing that text quotes, or "".
func quotedField(text string, m protoreflect.Message) string {
	value, _ := strconv.Unquote(quoted.FindString(text))
	for i, fields := 0, m.Descriptor().Fields(); i < fields.Len() && value != ""; i++ {
		if f := fields.Get(i); f.Kind() == protoreflect.StringKind && !f.IsList() && m.Get(f).String() == value {
			return string(f.Name())
		}
	}
	return ""
}
