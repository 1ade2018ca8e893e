package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/await"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// intact reports whether the object store has lost nothing.
func intact(c *api.TierCheck) bool { return c.Missing == 0 && len(c.Lost) == 0 }

// badObjects returns the number of objects that are missing or damaged. c.Missing does not include damaged
// objects, which are found only when they are read.
func badObjects(c *api.TierCheck) int {
	objects := map[string]bool{}
	for _, r := range c.Lost {
		objects[r.Object] = true
	}
	return max(int(c.Missing), len(objects))
}

func writeCheck(w io.Writer, c *api.TierCheck) {
	fmt.Fprintf(w, "%d %s in the store, compared with %d %s\n", c.Listed, textfmt.Plural(int(c.Listed), "object"),
		c.Groups, textfmt.Plural(int(c.Groups), "group"))
	if c.Orphans > 0 {
		fmt.Fprintf(w, "%d that nobody needs: they are deleted within a day, or after --tier-keep\n", c.Orphans)
	}
	if c.Unsettled > 0 {
		fmt.Fprintf(w, "%d that no volume refers to yet: uploads under way, or failed ones\n", c.Unsettled)
	}
	if c.Foreign > 0 {
		fmt.Fprintf(w, "%d that this cluster does not know, and leaves alone:\n", c.Foreign)
		for _, name := range c.Names {
			fmt.Fprintf(w, "  %s\n", name)
		}
	}
	if c.Groups == 0 {
		return
	}
	if intact(c) {
		fmt.Fprintln(w, "nothing is missing")
		return
	}
	fmt.Fprintf(w, "\n%d %s missing or damaged. These ranges cannot be read:\n\n", badObjects(c),
		textfmt.Plural(badObjects(c), "object"))
	fmt.Fprintln(w, "VOLUME\tOFFSET\tBYTES\tOBJECT")
	for _, r := range c.Lost {
		note := ""
		if r.Damaged {
			note = " (damaged)"
		}
		fmt.Fprintf(w, "%s\t%d\t%d\t%s%s\n", r.Volume, r.Offset, r.Bytes, r.Object, note)
	}
	if c.LostMore > 0 {
		fmt.Fprintf(w, "and %d others\n", c.LostMore)
	}
	var clones []string
	for _, r := range c.Lost {
		clones = append(clones, r.Clones...)
	}
	if slices.Sort(clones); len(clones) > 0 {
		fmt.Fprintf(w, "\nThese clones may read them too: %s\n", strings.Join(slices.Compact(clones), ", "))
	}
	fmt.Fprintln(w, "\nRestore the objects from a backup of the store, or overwrite these ranges completely.")
	if slices.ContainsFunc(c.Lost, func(r *api.TierRange) bool { return strings.Contains(r.Volume, "@") }) {
		fmt.Fprintln(w, "A snapshot cannot be overwritten: remove it instead. That cannot be undone, so first copy what you need of it.")
	}
}

func tierFsck(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "fsck", Short: "Compare the object store with what the volumes need", Args: cobra.NoArgs,
		Long: `Compare the object store with what the volumes need. This shows which ranges of volumes
are lost because their objects are missing, which objects nobody needs, and what does
not belong there. Objects are not read: damage is shown if a read has found it. Volumes
are not changed. The nodes delete objects that nobody needs, some of them during the
check and the others later.

The exit status is 11 if anything is missing or damaged. The check also fails if it
cannot compare every group, or if there is none. --timeout bounds each request, not the
whole command.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			found, err := await.TierCheck(cmd.Context(), r.API(), r)
			if err != nil {
				return err
			}
			if err = r.Print(JSON(found), func(w io.Writer) { writeCheck(w, found) }); err == nil && !intact(found) {
				err = term.Shown(block.Errorf(block.Corrupt, "the object store has lost data"))
			}
			if err == nil && found.Groups == 0 {
				err = block.Errorf(block.NotFound,
					"nothing was checked: the cluster has no volume and no group; if it should, start all its nodes")
			}
			return err
		},
	}
}
