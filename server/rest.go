package server

import (
	"context"
	"net/http"

	"firn.io/firn/control/permit"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/inproc"
	"firn.io/firn/web/rest"
)

// openREST returns the handler of the REST API. Call it once the API is served.
func (s *servedGateway) openREST(parts *daemon.Stack, failed func(error)) (http.Handler, error) {
	l := inproc.Listen()
	handler, err := rest.New(rest.Config{Dial: l.Dial})
	if err != nil {
		return nil, err
	}
	stop := s.api.ServeAlso(l, permit.Door{Listener: permit.OfHTTP}, failed)
	parts.Push("REST API", func(context.Context) error {
		stop()
		return handler.Close()
	})
	return handler, nil
}
