//go:build e2e || system || long

package life

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// exceptions are the commands that the table lacks, and why. "x ..." stands for x and all commands below it.
var exceptions = map[string]string{
	"attach ...":     "needs a device of the kernel; see test/guest",
	"backup mount":   "needs devices of the kernel, and reads as `backup serve` does; see test/e2e",
	"fs ...":         "needs XFS and the kernel's NFS server, and the model cannot know their bytes; see test/guest",
	"gateway":        "`firn up` runs the same code; see test/e2e and test/sim",
	"node":           "`firn up` runs the same code; see test/e2e and test/sim",
	"join":           "needs a second machine; see test/e2e",
	"disk grant":     "needs a raw device; see test/e2e",
	"disk inspect":   "needs a raw device; see test/e2e",
	"disk wipe":      "needs a raw device; see test/e2e",
	"doctor":         "examines the machine",
	"completion ...": "only prints a text",
	"help":           "only prints a text",
	"version":        "only prints a text",
}

// program is a build of firn.
type program struct {
	path       string
	help       map[string]string // by command
	operations []operation       // those of the table that it has
}

// command returns the command of an entry, and its flags. The command is "" if the entry is none.
func (op operation) command() (string, []string) {
	line, _, _ := strings.Cut(op.name, "(")
	words := strings.Fields(line)
	flags := filter(words, func(word string) bool { return strings.HasPrefix(word, "--") })
	return strings.Join(words[:len(words)-len(flags)], " "), flags
}

// subcommands returns the names that a help text lists, below "Available Commands" or the titles of groups.
func subcommands(help string) (names []string) {
	_, usage, _ := strings.Cut(help, "Usage:\n")
	for _, section := range strings.Split(usage, "\n\n")[1:] {
		title, list, _ := strings.Cut(section, ":\n")
		if slices.Contains([]string{"Aliases", "Examples", "Flags", "Global Flags", "Additional help topics"}, title) {
			continue
		}
		for line := range strings.Lines(list) {
			names = append(names, strings.Fields(line)[0])
		}
	}
	return names
}

// has reports whether the program has a command with these flags.
func (p *program) has(t *testing.T, command string, flags ...string) bool {
	i := strings.LastIndex(command, " ")
	if parent := command[:max(i, 0)]; command != "" &&
		!(p.has(t, parent) && slices.Contains(subcommands(p.helpOf(t, parent)), command[i+1:])) {
		return false
	}
	return !slices.ContainsFunc(flags, func(flag string) bool {
		return !regexp.MustCompile(`(?m)^ +(-\w, )?` + flag + ` `).MatchString(p.helpOf(t, command))
	})
}

func (p *program) helpOf(t *testing.T, command string) string {
	if p.help[command] == "" {
		p.help[command] = process.Run(t, p.path, append(strings.Fields(command), "--help")...)
	}
	return p.help[command]
}

// examine finds the operations that a program has. Since it lacks later ones, they do not change its sequences.
func examine(t *testing.T, path string) *program {
	p := &program{path: path, help: map[string]string{}}
	p.operations = filter(operations, func(op operation) bool {
		command, flags := op.command()
		return p.has(t, command, flags...)
	})
	return p
}

// TestEveryCommandTakesPart walks the tree of commands.
func TestEveryCommandTakesPart(t *testing.T) {
	p := examine(t, process.Firn)
	inTable := map[string]bool{}
	for _, op := range operations {
		command, flags := op.command()
		if inTable[command] = true; !p.has(t, command, flags...) {
			t.Errorf("the table has %q, which firn lacks", op.name)
		}
	}
	for command := range exceptions {
		if !p.has(t, strings.TrimSuffix(command, " ...")) {
			t.Errorf("the exceptions have %q, which firn lacks", command)
		}
	}
	var walk func(command string)
	walk = func(command string) {
		help := p.helpOf(t, command)
		below := subcommands(help)
		onlyGroups := len(below) > 0 && strings.Contains(help, strings.TrimSpace("firn "+command)+" [flags]\n")
		if exceptions[command+" ..."] != "" {
			return
		}
		if !onlyGroups && !inTable[command] && exceptions[command] == "" {
			t.Errorf("firn %s takes no part in test/life: give it an entry in the table (docs/reference/reliability.md)", command)
		}
		for _, name := range below {
			walk(strings.TrimSpace(command + " " + name))
		}
	}
	walk("")
}
