package api

import (
	"fmt"
	"strings"

	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// Verdict summarizes a cluster's health, given its numbers of errors and warnings.
func Verdict(errors, warnings int) string {
	switch {
	case errors > 0:
		return fmt.Sprintf("not healthy: %d %s, %d %s",
			errors, textfmt.Plural(errors, "error"), warnings, textfmt.Plural(warnings, "warning"))
	case warnings > 0:
		return fmt.Sprintf("healthy, with %d %s", warnings, textfmt.Plural(warnings, "warning"))
	}
	return "healthy"
}

// RoomForNewData says how much new data the nodes have room for. It is empty if that is unknown.
func RoomForNewData(nodes []*Node, volumes ...*Volume) string {
	var texts []string
	for _, f := range FreeByReplicas(nodes, volumes...) {
		texts = append(texts, fmt.Sprintf("%s with %d %s", units.FormatSize(f.Bytes), f.Replicas,
			textfmt.Plural(f.Replicas, "replica")))
	}
	if len(texts) == 0 {
		return ""
	}
	return "room for new data: " + strings.Join(texts, ", or ")
}
