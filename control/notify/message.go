package notify

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// titleColumns bounds the problem that a title quotes.
const titleColumns = 70

// message is a notification on its way. Its JSON is what webhooks get: fields may be added, but never renamed.
type message struct {
	meta.Notification
	Cluster string `json:"cluster"`
	Test    bool   `json:"test"`
}

func newNotification(gateway string) meta.Notification {
	return meta.Notification{ID: block.FormatUUID(block.NewUUID()), Time: time.Now().UTC().Truncate(time.Second),
		Gateway: gateway, Begun: []meta.Alert{}, Ended: []meta.Alert{}}
}

// severity is that of the worst problem that has begun, or "ok".
func (m message) severity() string {
	if len(m.Begun) == 0 {
		return "ok"
	}
	if slices.ContainsFunc(m.Begun, func(a meta.Alert) bool { return a.Severity == api.SeverityError }) {
		return api.SeverityError
	}
	return api.SeverityWarning
}

func (m message) title() string {
	word, all := m.severity(), m.Begun
	if len(all) == 0 {
		word, all = "resolved", m.Ended
	}
	if len(all) == 0 {
		return "Firn: test message"
	}
	title := fmt.Sprintf("Firn %s: %s", word, textfmt.Cut(all[0].What, titleColumns))
	if len(all) > 1 {
		title += fmt.Sprintf(" (and %d more)", len(all)-1)
	}
	return title
}

func (m message) text() string {
	var b strings.Builder
	if m.Test {
		b.WriteString("This is a test. Problems of this cluster will be reported here.\n")
	}
	for _, a := range m.Begun {
		fmt.Fprintf(&b, "%s: %s\n", a.Severity, a.What)
		if a.Remedy != "" {
			fmt.Fprintf(&b, "  What to do: %s\n", a.Remedy)
		}
	}
	for _, a := range m.Ended {
		fmt.Fprintf(&b, "resolved: %s\n", a.What)
	}
	fmt.Fprintf(&b, "\nCluster %.8s, seen by gateway %s at %s\n", m.Cluster, m.Gateway,
		m.Time.Format("2006-01-02 15:04:05 UTC"))
	return b.String()
}
