package term

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// Consent holds the flags of a command that does something which cannot be undone (O2).
type Consent struct {
	// Yes answers the question in advance.
	Yes bool
	// DryRun asks the command to print what it would do, and to change nothing.
	DryRun bool
}

// Register adds --yes and -y to cmd.
func (c *Consent) Register(cmd *cobra.Command) {
	cmd.Flags().BoolVarP(&c.Yes, "yes", "y", false, "do not ask")
	FlagOnly(cmd, "yes")
}

// RegisterWithDryRun adds --yes, -y and --dry-run to cmd.
func (c *Consent) RegisterWithDryRun(cmd *cobra.Command) {
	c.Register(cmd)
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, "only list what would go")
	FlagOnly(cmd, "dry-run")
}

// Question describes what a command is about to do. The command resolves names and patterns before it
// asks, and afterwards acts on exactly what it listed, by UUID.
type Question struct {
	// Text says what happens, in whole sentences.
	Text string
	// Items lists what will go, one a line.
	Items []string
	// Word is what the user has to type. If it is empty, "yes" and "y" count.
	Word string
	// Always makes --yes necessary where there is no terminal. Otherwise scripts are not asked.
	Always bool
}

// Asks reports whether Confirm will put a question to somebody. A command can skip work that only the
// question needs.
func (c *Console) Asks(given Consent) bool { return c.InTerminal && !given.Yes && !given.DryRun }

// Confirm returns nil if the command may go on. With --dry-run it does not ask, and the caller must change
// nothing. The error has kind Canceled if the user declines. Call it outside Waiting, whose progress would run
// meanwhile.
func (c *Console) Confirm(ctx context.Context, given Consent, q Question) error {
	if given.Yes || given.DryRun || !c.InTerminal && !q.Always {
		return nil
	}
	text := textfmt.Printable(q.Text)
	for _, item := range q.Items {
		text += "\n  " + textfmt.Printable(item)
	}
	if !c.InTerminal {
		return block.Errorf(block.Invalid, "%s\nThere is no terminal to ask on; repeat the command with --yes", text)
	}
	c.Progress("")
	word := cmp.Or(q.Word, "yes")
	fmt.Fprintf(cmp.Or(c.questions, c.Err), "%s\nType %q to continue: ", text, word)
	answer, err := ReadLine(ctx, c.In)
	if err != nil {
		fmt.Fprintln(c.Err) // Ctrl-C and Ctrl-D end no line
		return block.Errorf(block.Canceled, "no answer, so nothing was changed")
	}
	if answer == word || q.Word == "" && (strings.EqualFold(answer, "y") || strings.EqualFold(answer, word)) {
		return nil
	}
	return block.Errorf(block.Canceled, "nothing was changed")
}
