package health

import (
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/certs"
)

// expiryNotice is how long before a certificate expires `firn health` starts to warn.
const expiryNotice = 30 * 24 * time.Hour

// PeerCertificate is the certificate that another process presents.
type PeerCertificate struct {
	// Process is a name such as "node 3".
	Process, Addr string
	Expires       time.Time
}

// CheckCertificates reports certificates that have expired or will soon, and own files that cannot be used.
func CheckCertificates(own []certs.Expiry, peers []PeerCertificate, now time.Time) (out []*api.Problem) {
	var told []string // files already reported, since one file may have several uses
	for _, e := range own {
		if e.Trouble != nil {
			out = append(out, &api.Problem{Code: api.ProblemCertificateUnusable, Severity: api.SeverityWarning,
				What:   fmt.Sprintf("%s of %s has changed, and cannot be used: %v", e.File, e.Use, e.Trouble),
				Remedy: "correct the file: it is read again by itself, and the old one stays in force until then"})
		}
		if p := expiryProblem(e.File, "renew the file: it is read again without a restart", e.At, now); p != nil &&
			!slices.Contains(told, e.File) {
			told = append(told, e.File)
			out = append(out, p)
		}
	}
	for _, c := range peers {
		if p := expiryProblem(fmt.Sprintf("the certificate of %s at %s", c.Process, c.Addr),
			"renew its file there: it is read again by itself", c.Expires, now); p != nil {
			out = append(out, p)
		}
	}
	return out
}

// expiryProblem returns a warning if something expires soon, and an error if it has expired.
func expiryProblem(what, remedy string, at, now time.Time) *api.Problem {
	left := at.Sub(now)
	on := at.UTC().Format("2006-01-02 15:04 UTC")
	switch {
	case left > expiryNotice:
		return nil
	case left <= 0:
		return &api.Problem{Code: api.ProblemCertificateExpired, Severity: api.SeverityError, Remedy: remedy,
			What: fmt.Sprintf("%s expired on %s: new connections fail", what, on)}
	}
	return &api.Problem{Code: api.ProblemCertificateExpiring, Severity: api.SeverityWarning, Remedy: remedy,
		What: fmt.Sprintf("%s expires on %s, in %.0f days: new connections fail from then on",
			what, on, left.Hours()/24)}
}
