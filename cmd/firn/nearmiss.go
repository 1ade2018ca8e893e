package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
)

// alsoCalled lists names that other programs use for Firn's commands.
var alsoCalled = map[string][]string{
	"add":      {"create", "new"},
	"attach":   {"mount", "map", "connect"},
	"backup":   {"dump", "save"},
	"clone":    {"copy", "cp", "fork"},
	"close":    {"kill", "rm", "logout", "disconnect"},
	"create":   {"add", "new", "make", "take"},
	"detach":   {"umount", "unmount", "unmap", "disconnect"},
	"diff":     {"compare", "changes"},
	"doctor":   {"check", "diagnose"},
	"drain":    {"evacuate", "empty", "decommission"},
	"drop":     {"clear", "flush", "purge"},
	"empty":    {"purge", "prune", "clean", "clear", "rm", "remove", "delete"},
	"fs":       {"nfs", "share", "filesystem"},
	"fsck":     {"check", "verify", "scrub"},
	"ls":       {"list"},
	"prune":    {"forget", "expire", "gc", "purge", "clean", "cleanup"},
	"rename":   {"mv", "move"},
	"resize":   {"grow", "extend", "expand", "shrink"},
	"restore":  {"undelete", "recover", "undo"},
	"revert":   {"rollback", "reset"},
	"rm":       {"remove", "delete", "del", "destroy"},
	"set":      {"update", "modify", "edit", "config"},
	"show":     {"info", "get", "inspect", "describe"},
	"snapshot": {"snap"},
	"status":   {"info", "ps", "df", "stats", "show"},
	"top":      {"iostat", "perf"},
	"umount":   {"unmount"},
	"up":       {"start", "run", "serve"},
	"verify":   {"check", "fsck", "scrub"},
	"volume":   {"create", "ls", "list", "rm", "resize"},
}

// elsewhere leads from commands that people try to those that do the job. The keys are paths without "firn".
// Their last word also stands for its other names in alsoCalled.
var elsewhere = map[string]string{
	"backup create":     "backup VOLUME URL",
	"backup restore":    "restore URL VOLUME",
	"backup show":       "backup ls URL",
	"backup status":     "health",
	"disk create":       "node --disk DIR",
	"disk ls":           "status",
	"disk show":         "status",
	"disk status":       "status",
	"fs snapshot":       "snapshot create NAME.fs@SNAPSHOT",
	"gateway ls":        "status",
	"gateway show":      "status",
	"gateway status":    "status",
	"iscsi create":      "iscsi target create TARGET",
	"iscsi ls":          "iscsi target ls",
	"iscsi status":      "iscsi session ls",
	"node create":       "node --id ID --disk DIR --etcd URLS",
	"node show":         "node ls",
	"node status":       "node ls",
	"restore ls":        "backup ls URL",
	"snapshot prune":    "snapshot rm VOLUME@PATTERN",
	"snapshot restore":  "volume revert VOLUME@SNAPSHOT",
	"snapshot schedule": "volume set NAME snapshots=SCHEDULE",
	"snapshot show":     "snapshot ls",
	"tier ls":           "tier status",
	"tier show":         "tier status",
	"volume export":     "backup VOLUME URL",
	"volume restore":    "trash restore NAME` or `firn restore URL VOLUME",
	"volume snapshot":   "snapshot create VOLUME@NAME",
	"volume status":     "volume show NAME",
}

// oneOff reports whether a and b differ in at most one letter that was added, left out or changed, or in two
// letters that were swapped.
func oneOff(a, b string) bool {
	for a != "" && b != "" && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	for a != "" && b != "" && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}
	return len(a) <= 1 && len(b) <= 1 || len(a) == 2 && len(b) == 2 && a[0] == b[1] && a[1] == b[0]
}

// leastForTypo is the shortest word in which a typo is recognized.
const leastForTypo = 3

// likeness lists the ways in which a typed word may stand for the name of a command, the most certain first.
var likeness = []func(typed, name string) bool{
	func(typed, name string) bool { return typed == name },
	func(typed, name string) bool { return slices.Contains(alsoCalled[name], typed) },
	func(typed, name string) bool { return len(typed) >= leastForTypo && oneOff(typed, name) },
	func(typed, name string) bool { return len(typed) >= leastForTypo && strings.HasPrefix(name, typed) },
}

// maxMeant is the most commands that an error suggests.
const maxMeant = 3

// meantNearby returns the command lines that `cmd typed` may stand for, among the subcommands of cmd and in the
// table elsewhere.
func meantNearby(cmd *cobra.Command, typed string) (meant []string) {
	group := strings.TrimPrefix(cmd.CommandPath(), "firn ") + " "
	for _, alike := range likeness {
		for _, sub := range cmd.Commands() {
			if !sub.Hidden && alike(typed, sub.Name()) {
				meant = append(meant, sub.CommandPath())
			}
		}
		if len(meant) > 0 {
			return meant
		}
		for tried, right := range elsewhere {
			if name, ok := strings.CutPrefix(tried, group); ok && alike(typed, name) {
				meant = append(meant, "firn "+right)
			}
		}
		if len(meant) > 0 {
			slices.Sort(meant)
			return slices.Compact(meant)
		}
	}
	return nil
}

// meantAnywhere returns the commands that are called typed, at the highest level that has any.
func meantAnywhere(root *cobra.Command, typed string) (meant []string) {
	for _, alike := range likeness[:2] {
		for level := root.Commands(); len(level) > 0; {
			var below []*cobra.Command
			for _, cmd := range level {
				if !cmd.Hidden && alike(typed, cmd.Name()) {
					meant = append(meant, cmd.CommandPath())
				}
				below = append(below, cmd.Commands()...)
			}
			if len(meant) > 0 {
				return meant
			}
			level = below
		}
	}
	return nil
}

// mayBeMeant returns the hint for an error. It is empty if there is no command to suggest, or too many.
func mayBeMeant(meant []string) string {
	if len(meant) == 0 || len(meant) > maxMeant {
		return ""
	}
	return "`" + strings.Join(meant, "` or `") + "` may be meant"
}

// unknownCommand returns an error that suggests the command that was probably meant, if there is one.
func unknownCommand(cmd *cobra.Command, name string) error {
	typed := strings.ToLower(name)
	if slices.Contains([]string{"stop", "down", "shutdown"}, typed) && !cmd.HasParent() {
		return block.Errorf(block.Invalid,
			"unknown command %q; Ctrl-C or SIGTERM stops a server, and `systemctl stop` its service", name)
	}
	hint := cmp.Or(mayBeMeant(meantNearby(cmd, typed)), mayBeMeant(meantAnywhere(cmd.Root(), typed)))
	if hint == "" {
		return block.Errorf(block.Invalid, "unknown command %q; see `%s --help`", name, cmd.CommandPath())
	}
	return block.Errorf(block.Invalid, "unknown command %q; %s, `%s --help` lists all", name, hint, cmd.CommandPath())
}

// groupOnly is the annotation of a command that does nothing but hold others.
const groupOnly = "firn_group_only"

// withHint extends the error of a command that has taken a word for its first argument, although the word looks
// like a command, as in `firn backup list URL`. A volume may have any name, so that is decided only now.
func withHint(cmd *cobra.Command, err error) error {
	args := cmd.Flags().Args()
	// The other kinds of error come from a volume that exists.
	unknown := []block.Kind{block.Invalid, block.NotFound, block.Unavailable, block.Denied, block.Unsupported}
	if len(args) == 0 || cmd.Annotations[groupOnly] != "" || !slices.Contains(unknown, block.KindOf(err)) {
		return err
	}
	if hint := mayBeMeant(meantNearby(cmd, strings.ToLower(args[0]))); hint != "" {
		return fmt.Errorf("%w; instead of %q, %s", err, args[0], hint)
	}
	return err
}

// flagsAlsoCalled lists names that other programs use for Firn's flags.
var flagsAlsoCalled = map[string][]string{
	"all":      {"a"},
	"api":      {"host", "server", "addr", "address", "endpoint", "url"},
	"at":       {"date", "time"},
	"config":   {"c"},
	"data":     {"dir", "path"},
	"dry-run":  {"n", "dry", "check", "simulate", "pretend"},
	"force":    {"f"},
	"json":     {"o", "output", "format"},
	"name":     {"as", "rename"},
	"replicas": {"copies", "replication"},
	"to":       {"output", "o", "file", "target"},
	"yes":      {"assume-yes", "confirm", "no-confirm", "noconfirm", "force", "f"},
}

// flagError explains an error in the flags of cmd.
func flagError(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	if errors.As(err, &unknown) {
		if args := cmd.Flags().Args(); len(args) > 0 && cmd.Annotations[groupOnly] != "" {
			return unknownCommand(cmd, args[0]) // the flag is that of the command that was meant
		}
		typed, _, _ := strings.Cut(cmp.Or(unknown.GetSpecifiedShortnames(), unknown.GetSpecifiedName()), "=")
		if hint := flagHint(cmd, strings.ReplaceAll(strings.ToLower(typed), "_", "-")); hint != "" {
			return block.Errorf(block.Invalid, "%s; %s", term.Human(err), hint)
		}
	}
	return block.Errorf(block.Invalid, "%s; see `%s --help`", term.Human(err), cmd.CommandPath())
}

// volumeSettings lists what `firn volume set` takes as SETTING=VALUE.
var volumeSettings = []string{"bandwidth", "iops", "quota", "read-only", "replicas", "snapshots", "tier"}

// flagHint says what to write instead of an unknown flag. It is empty if that is not clear.
func flagHint(cmd *cobra.Command, typed string) string {
	switch path := cmd.CommandPath(); {
	case path == "firn volume set" && typed == "size":
		return "`firn volume resize NAME SIZE` may be meant"
	case path == "firn volume set" && slices.Contains(volumeSettings, typed),
		strings.Contains(cmd.Use, " "+typed+"="):
		return fmt.Sprintf("write it as %s=VALUE, without dashes; usage: %s", typed, cmd.UseLine())
	case path == "firn volume create" && slices.Contains(volumeSettings, typed):
		return fmt.Sprintf("`firn volume set NAME %s=VALUE` sets that afterwards", typed)
	}
	if meant := meantFlag(cmd, typed); meant != "" {
		return fmt.Sprintf("--%s may be meant, `%s --help` lists all", meant, cmd.CommandPath())
	}
	arguments := strings.FieldsFunc(cmd.Use, func(r rune) bool { return r < 'A' || r > 'Z' })
	switch {
	case slices.Contains(arguments, strings.ToUpper(typed)):
		return fmt.Sprintf("%s is an argument; usage: %s", strings.ToUpper(typed), cmd.UseLine())
	case typed == "y" || typed == "yes":
		return "this command asks no question: leave it out"
	}
	return ""
}

// meantFlag returns the flag that was probably meant instead of an unknown one: a long flag that was typed with a
// single dash, a flag whose name begins the same way or has a typo, or one that other programs call so.
func meantFlag(cmd *cobra.Command, typed string) string {
	for _, alike := range []func(name string) bool{
		func(name string) bool { return name == typed },
		func(name string) bool {
			return len(typed) >= leastForTypo && (strings.HasPrefix(name, typed) || strings.HasPrefix(typed, name))
		},
		func(name string) bool { return len(typed) >= leastForTypo && oneOff(typed, name) },
		func(name string) bool { // the more special flag goes first
			return name != "yes" && name != "json" && slices.Contains(flagsAlsoCalled[name], typed)
		},
		func(name string) bool { return slices.Contains(flagsAlsoCalled[name], typed) },
	} {
		var meant []string
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && alike(f.Name) {
				meant = append(meant, f.Name)
			}
		})
		if len(meant) == 1 {
			return meant[0]
		} else if len(meant) > 1 {
			return ""
		}
	}
	return ""
}
