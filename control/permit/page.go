package permit

import (
	"context"
	"net"
	"net/http"
	"strings"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/daemon"
)

// Pages returns the guard of a server's status page, metrics and profiles. local is as in Door. A browser is asked
// for a token as its password.
func Pages(guard *authz.Guard, local func(net.Conn) authz.Principal) daemon.Admit {
	return func(w http.ResponseWriter, r *http.Request, socket net.Conn) *http.Request {
		q := authz.Request{Door: "page", Action: "profile", Right: authz.Administer}
		if header, presented := bearerOf(r); presented {
			q.Who = guard.Policy().OfBearer(header, r.RemoteAddr)
		} else {
			q.Who = local(socket)
		}
		switch r.URL.Path {
		case "/":
			q.Action, q.Right = "status", authz.See
		case "/metrics":
			q.Action, q.Right = "metrics", authz.Monitor
		}
		if q.Right != authz.See || !guard.Accepts(q.Who) || !guard.Policy().HasGrant(q.Who) {
			if err := guard.Check(q); err != nil {
				w.Header().Set("WWW-Authenticate", `Basic realm="Firn: any user name, and a token as the password"`)
				http.Error(w, err.Error()+"\nTo use a token, give it as the password, with any user name.",
					http.StatusUnauthorized)
				return nil
			}
		}
		return r.WithContext(authz.With(r.Context(), q.Who))
	}
}

// bearerOf returns a request's token in the form that OfBearer takes. Other credentials are meant for a proxy in
// front of the page, and are ignored.
func bearerOf(r *http.Request) (header string, presented bool) {
	header = r.Header.Get("Authorization")
	if _, password, basic := r.BasicAuth(); basic {
		header = "Bearer " + password
	}
	return header, strings.Contains(header, authz.TokenPrefix)
}

// NarrowPage returns the content of the status page as the API would give it to the page's reader. It returns nils if
// the reader may see everything.
func (d Door) NarrowPage(ctx context.Context, status *api.StatusResponse,
	activity *api.ActivityResponse) (*api.StatusResponse, *api.ActivityResponse) {
	who, _ := authz.From(ctx)
	v := newView(ctx, d.Guard, d.Store, who)
	if v.monitors() {
		return nil, nil
	}
	status, activity = proto.CloneOf(status), proto.CloneOf(activity)
	v.narrow(status)
	v.narrow(activity)
	return status, activity
}
