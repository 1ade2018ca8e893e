package server

import (
	"context"
	"net/http"
	"path/filepath"

	"firn.io/firn/control/permit"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/inproc"
	"firn.io/firn/web/rest"
)

// openREST returns the handler of the REST API, once the API is served. data is the gateway's folder.
func (s *servedGateway) openREST(data string, parts *daemon.Stack, failed func(error)) (http.Handler, error) {
	l := inproc.Listen()
	uploads := image.OpenUploads(filepath.Join(data, "uploads"), s.own.remote, s.log)
	handler, err := rest.New(rest.Config{Dial: l.Dial, Uploads: uploads})
	if err != nil {
		uploads.Close()
		return nil, err
	}
	stop := s.api.ServeAlso(l, permit.Door{Listener: permit.OfHTTP}, failed)
	parts.Push("REST API", func(context.Context) error {
		uploads.Close()
		stop()
		return handler.Close()
	})
	return handler, nil
}
