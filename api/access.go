package api

import (
	"fmt"
	"strings"

	"firn.io/firn/internal/textfmt"
)

// Command returns the line for a shell that gives the grant.
func (g *Grant) Command() string {
	who := textfmt.Quote(g.GetWho())
	if strings.HasPrefix(g.GetWho(), "-") {
		who = "-- " + who
	}
	return fmt.Sprintf("firn access grant %s %s %s", who, textfmt.Quote(g.GetRole()), textfmt.Quote(g.GetPattern()))
}
