package rest

import (
	"cmp"
	"errors"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
)

// drainTime is how long the rest of a refused upload is read. Many clients see no answer while they are sending.
const drainTime = 2 * time.Second

var uploadPath = regexp.MustCompile(`^/v1/volumes/(.+)/image$`)

var uploadFields = []string{"format", "template", "size_bytes", "replicas", "block_size", "quota_bytes", "iops_limit",
	"bandwidth_limit", "tier_after_seconds"}

func (h *Handler) upload(w http.ResponseWriter, r *http.Request, name string) {
	body := &uploadBody{from: r.Body, conn: http.NewResponseController(w)}
	up := image.Upload{Body: body, Volume: &api.CreateVolumeRequest{Name: name}}
	var v *api.Volume
	err := parseUpload(r, &up)
	if err == nil {
		v, err = h.cfg.Uploads.Receive(r.Context(), h.client, up)
	}
	if body.leave(drainTime) {
		if w.Header().Set("Connection", "close"); r.Header.Get("Expect") == "" {
			_, _ = io.Copy(io.Discard, r.Body)
		}
	}
	if err == nil {
		runtime.ForwardResponseMessage(r.Context(), h.mux, &codec{}, w, r, v)
		return
	}
	f := failureOf(err, up.Volume)
	if f.Field == "" && errors.Is(err, block.Invalid) && strings.Contains(f.Message, "format ") {
		f.Field = "format"
	}
	writeError(w, f)
}

func parseUpload(r *http.Request, up *image.Upload) error {
	if strings.HasPrefix(r.Header.Get("Content-Type"), "multipart/") ||
		cmp.Or(r.Header.Get("Content-Encoding"), r.Header.Get("Content-Range")) != "" {
		return invalid("", "the body must be the whole file and nothing else: send it as `curl -X POST -T FILE` does")
	}
	query, err := parseQuery(r.URL.RawQuery)
	if err != nil {
		return err
	}
	for field, values := range query {
		switch {
		case !slices.Contains(uploadFields, field):
			return invalid(field, "there is no field %.80q: use %s", field, strings.Join(uploadFields, ", "))
		case field == "format":
			up.Format = values[0]
		case field == "template":
			up.Template, err = strconv.ParseBool(values[0])
		default:
			err = runtime.PopulateFieldFromPath(up.Volume, field, values[0])
		}
		if err != nil || len(values) > 1 {
			return errParameter(field)
		}
	}
	up.Bytes = cmp.Or(up.Volume.SizeBytes, r.ContentLength)
	if up.Bytes < 0 || r.ContentLength >= 0 && r.ContentLength != up.Bytes {
		return invalid("size_bytes",
			"give the exact length of the file as Content-Length or size_bytes, so that an image that breaks off is noticed")
	}
	return nil
}

// uploadBody is a body that may not stall, and whose Close interrupts a Read.
type uploadBody struct {
	from io.Reader
	conn *http.ResponseController

	mu sync.Mutex
	// ended is what all further reads return. Once it is set, the connection's deadline is left alone.
	ended error
}

func (b *uploadBody) Read(p []byte) (int, error) {
	if ended := b.limit(time.Now().Add(bodyTime), nil); ended != nil {
		return 0, ended
	}
	n, err := b.from.Read(p)
	if errors.Is(err, io.EOF) {
		_ = b.limit(time.Time{}, io.EOF)
	}
	return n, err
}

// limit sets the deadline and b.ended, unless the body has ended. Then it returns how.
func (b *uploadBody) limit(deadline time.Time, ended error) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ended != nil {
		return b.ended
	}
	b.ended = ended
	_ = b.conn.SetReadDeadline(deadline) // fails only without a connection
	return nil
}

// leave ends the body, and reports whether a rest is unread. The connection can be read for that much longer.
func (b *uploadBody) leave(after time.Duration) (unread bool) {
	return !errors.Is(b.limit(time.Now().Add(after), os.ErrClosed), io.EOF)
}

func (b *uploadBody) Close() error {
	b.leave(0)
	return nil
}
