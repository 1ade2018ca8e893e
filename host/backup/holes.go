package backup

import (
	"encoding/json"
	"fmt"
	"io"

	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

// holeView is a range that `firn restore --salvage` has filled with zeros, as --json shows it.
type holeView struct {
	OffsetBytes int64  `json:"offset_bytes"`
	LengthBytes int64  `json:"length_bytes"`
	Error       string `json:"error"`
}

// withHoles returns the JSON object result with one more field, which lists the holes.
func withHoles(result any, holes []store.Hole) (any, error) {
	views := make([]holeView, len(holes))
	for i, h := range holes {
		views[i] = holeView{h.Offset, h.Bytes, h.Why}
	}
	var fields map[string]json.RawMessage
	p, err := json.Marshal(result)
	if err == nil {
		err = json.Unmarshal(p, &fields)
	}
	if err == nil {
		fields["holes"], err = json.Marshal(views)
	}
	return fields, err
}

// conclude prints the result of a restore, which summary describes. If there are holes, it lists them, and returns
// an error of kind Corrupt (O3).
func (f *restoring) conclude(c *console.Console, result any, summary string, holes []store.Hole) (err error) {
	if f.salvage {
		if result, err = withHoles(result, holes); err != nil {
			return err
		}
	}
	err = c.Print(result, func(w io.Writer) {
		if len(holes) == 0 {
			fmt.Fprintln(w, "restored", summary)
			return
		}
		fmt.Fprintln(w, "salvaged", summary)
		fmt.Fprintln(w, "OFFSET\tBYTES\tLOST WITH")
		for _, h := range holes {
			fmt.Fprintf(w, "%d\t%d\t%s\n", h.Offset, h.Bytes, textfmt.Printable(h.Why))
		}
	})
	if err != nil || len(holes) == 0 {
		return err
	}
	var lost int64
	for _, h := range holes {
		lost += h.Bytes
	}
	return block.Errorf(block.Corrupt,
		"%s in %d %s could not be restored, and read as zeros: check the file system on the disk before you use it",
		units.FormatSize(lost), len(holes), textfmt.Plural(len(holes), "hole"))
}
