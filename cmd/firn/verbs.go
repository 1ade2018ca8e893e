package main

import "github.com/spf13/cobra"

// aliases lists the other words that each verb answers to, wherever it stands.
var aliases = map[string][]string{
	"ls":       {"list"},
	"rm":       {"delete", "remove"},
	"revert":   {"rollback"},
	"resize":   {"grow"},
	"snapshot": {"snap"},
	"umount":   {"unmount"},
}

// addAliases gives the commands below cmd their aliases. Below a command that takes a volume's name there are none:
// `firn backup list URL` backs up the volume "list".
func addAliases(cmd *cobra.Command) {
	takesName := cmd.CommandPath() == "firn backup" || cmd.CommandPath() == "firn attach"
	for _, sub := range cmd.Commands() {
		if !takesName {
			sub.Aliases = append(sub.Aliases, aliases[sub.Name()]...)
		}
		addAliases(sub)
	}
}

// helpGroups are the sections of `firn --help`.
var helpGroups = []struct {
	title    string
	commands []string
}{
	{"Run Firn:", []string{"up", "gateway", "node", "disk"}},
	{"Form a cluster:", []string{"invite", "join", "leave", "server", "rescue"}},
	{"Volumes:", []string{"volume", "snapshot", "trash", "backup", "restore", "store", "tier", "store-key", "cache", "quota"}},
	{"Use volumes:", []string{"attach", "detach", "iscsi", "fs", "csi"}},
	{"Control access:", []string{"access", "token", "login", "logout", "console"}},
	{"Watch the cluster:", []string{"status", "health", "notify", "top", "job", "audit", "doctor", "object"}},
	{"About this program:", []string{"version", "completion", "help"}},
}

func groupCommands(root *cobra.Command) {
	for _, g := range helpGroups {
		root.AddGroup(&cobra.Group{ID: g.title, Title: g.title})
		for _, name := range g.commands {
			if cmd, _, _ := root.Find([]string{name}); cmd != root {
				cmd.GroupID = g.title
			}
		}
	}
}
