package cli

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// Audit returns `firn audit`.
func Audit(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "audit", Short: "Show who has changed what, and who was refused", Args: cobra.NoArgs,
		Example: "  firn audit --volume payroll\n  firn audit --kind refusal --since 1h",
	}
	r.Flags(cmd)
	f, req := cmd.Flags(), &api.ListAuditRequest{}
	f.StringVar(&req.Who, "who", "", "only entries of this `NAME` or fingerprint")
	f.StringVar(&req.Volume, "volume", "", "only entries about this `VOLUME`: a name, a pattern or a UUID")
	f.StringVar(&req.Kind, "kind", "", "only this `KIND`: change, automatic, failure, refusal or connection")
	f.Uint32VarP(&req.Limit, "last", "n", 50, "show this many entries; 0: all that are kept")
	since := f.String("since", "", "only entries of the last `TIME`, such as 30min or 7d")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		age, err := units.ParseTime(*since)
		if req.WithinSeconds = int64(age.Seconds()); *since != "" && (err != nil || age < time.Second) {
			return block.Errorf(block.Invalid, "--since %q: write a length of time, such as 30min or 7d", *since)
		}
		answer, err := call(cmd.Context(), r, "reading the audit log", r.API().Audit.ListAudit, req)
		if err != nil {
			return err
		}
		for _, id := range answer.SilentGateways {
			r.Warn(fmt.Sprintf("the latest entries of gateway %s may be missing: see its own log", id))
		}
		return r.Print(listOf(answer.Entries), func(w io.Writer) { auditTable(w, answer.Entries) })
	}
	return cmd
}

func auditTable(w io.Writer, entries []*api.AuditEntry) {
	fmt.Fprintln(w, "TIME\tWHO\tFROM\tACTION\tVOLUME\tRESULT\tDETAIL")
	for _, e := range entries {
		at, _ := time.Parse(time.RFC3339, e.Time)
		result := e.Result
		if e.Count > 1 {
			result += fmt.Sprintf(", %d times", e.Count)
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", at.Local().Format(time.DateTime), textfmt.OrDash(e.Who),
			textfmt.OrDash(e.From), strings.TrimSpace(e.Door+" "+e.Action), textfmt.OrDash(e.Volume), result,
			strings.Trim(e.Detail+": "+e.Error, ": "))
	}
}
