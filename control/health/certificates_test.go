package health

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
)

// TestExpiryIsToldAhead checks that there is a warning from 30 days before the expiry, and an error
// after it.
func TestExpiryIsToldAhead(t *testing.T) {
	t.Parallel()
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	const day = 24 * time.Hour
	for _, c := range []struct {
		left           time.Duration
		severity, what string
	}{
		{31 * day, "", ""},
		{29 * day, api.SeverityWarning, "c.pem expires on 2030-01-30 00:00 UTC, in 29 days"},
		{-time.Second, api.SeverityError, "c.pem expired on 2029-12-31 23:59 UTC"},
	} {
		p := expiryProblem("c.pem", "renew it", now.Add(c.left), now)
		if p == nil && c.severity == "" {
			continue
		}
		if p == nil || p.Severity != c.severity || !strings.Contains(p.What, c.what) {
			t.Errorf("%v left: %+v", c.left, p)
		}
	}
}
