package main

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
)

func bareRoot() *cobra.Command {
	return newRoot(&term.Console{}, func(string) (string, bool) { return "", false })
}

func TestAliases(t *testing.T) {
	for typed, want := range map[string]string{
		"volume list": "volume ls", "volume delete": "volume rm", "volume rollback": "volume revert",
		"snap list": "snapshot ls", "snapshot remove": "snapshot rm", "node list": "node ls",
		"iscsi target delete": "iscsi target rm", "trash list": "trash ls",
		"fs grow": "fs resize", "fs status": "fs show", "cache stats": "cache status",
		// These are names of volumes.
		"backup list": "backup", "backup delete": "backup", "attach list": "attach",
	} {
		if cmd, _, err := bareRoot().Find(strings.Fields(typed)); err != nil || cmd.CommandPath() != "firn "+want {
			t.Errorf("firn %s is %s, %v; want firn %s", typed, cmd.CommandPath(), err, want)
		}
	}
}

func TestEveryCommandIsInAGroup(t *testing.T) {
	for _, cmd := range bareRoot().Commands() {
		if cmd.IsAvailableCommand() && cmd.GroupID == "" {
			t.Errorf("%s is in none of helpGroups", cmd.CommandPath())
		}
	}
}
