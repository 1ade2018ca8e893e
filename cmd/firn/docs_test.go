package main

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/term"
)

// others lists flags in the docs that belong to other programs.
var others = map[string]string{
	"--auto-compaction-mode": "etcd", "--auto-compaction-retention": "etcd", "--bump-revision": "etcdutl",
	"--initial-cluster-state": "etcd",
	"--initial-cluster":       "etcd", "--quota-backend-bytes": "etcd", "--volumes": "docker-compose",
	"--raw": "virtnbdbackup", "--force-new-cluster": "etcd", "--reset-then-reuse-values": "helm",
	"--firn-replicas": "pvesm", "--firn-prefix": "pvesm", "--firn-api": "pvesm", "--firn-ca": "pvesm",
	"--firn-cluster": "pvesm", "--password": "pvesm",
}

// TestCommandsInDocs checks that each `firn` command on a page exists and has the flags shown, and
// that each flag on a page exists in some command.
func TestCommandsInDocs(t *testing.T) {
	root := newRoot(&term.Console{Out: &bytes.Buffer{}, Err: &bytes.Buffer{}},
		func(string) (string, bool) { return "", false })
	flags := map[string][]*pflag.Flag{} // several commands may have a flag of that name
	eachCommand(root, func(cmd *cobra.Command) {
		note := func(f *pflag.Flag) {
			flags["--"+f.Name] = append(flags["--"+f.Name], f)
			if f.Usage == "" {
				t.Errorf("%s --help does not explain --%s", cmd.CommandPath(), f.Name)
			}
		}
		cmd.InitDefaultHelpFlag()
		cmd.InitDefaultVersionFlag()
		cmd.Flags().VisitAll(note)
		cmd.PersistentFlags().VisitAll(note)
	})
	span := regexp.MustCompile("`([^`]+)`")
	shown, text := 0, &strings.Builder{}
	for name, page := range markdown(t) {
		text.WriteString(page)
		prose := ""
		for i, part := range strings.Split(page, "```") {
			if i%2 == 0 {
				prose += part
				continue
			}
			for _, line := range strings.Split(strings.ReplaceAll(part, "\\\n", " "), "\n") {
				shown += checkLine(t, root, name, line)
			}
		}
		for _, m := range span.FindAllStringSubmatch(prose, -1) {
			code := strings.Join(strings.Fields(m[1]), " ")
			shown += checkLine(t, root, name, code)
			flag, _, _ := strings.Cut(strings.Fields(code + " ")[0], "=")
			if strings.HasPrefix(flag, "--") && !strings.HasSuffix(flag, "-") && !strings.Contains(flag, "...") &&
				flags[flag] == nil && others[flag] == "" {
				t.Errorf("%s: no command has the flag %s", name, flag)
			}
		}
	}
	limit := regexp.MustCompile("(?m)^\\|[^|]*\\| ([^|]*) \\|[^|]*\\| `(--[a-z-]+)` \\|$")
	for _, m := range limit.FindAllStringSubmatch(markdown(t)["docs/reference/limits.md"], -1) {
		for _, f := range flags[m[2]] {
			if !strings.Contains(" "+m[1], " "+strings.TrimSuffix(f.DefValue, "s")) {
				t.Errorf("limits.md: %s is %s; a command has %s by default", m[2], m[1], f.DefValue)
			}
		}
		if flags[m[2]] == nil {
			t.Errorf("limits.md: no command has the flag %s", m[2])
		}
	}
	if shown < 50 {
		t.Errorf("only %d commands were found", shown)
	}
	for name, of := range flags {
		if of[0].Hidden && !strings.Contains(text.String(), name) {
			t.Errorf("neither --help nor a page explains %s", name)
		}
	}
}

func eachCommand(cmd *cobra.Command, f func(*cobra.Command)) {
	f(cmd)
	for _, sub := range cmd.Commands() {
		eachCommand(sub, f)
	}
}

// markdown returns the text of README.md and of all pages in docs, except the changelog, which
// describes other releases.
func markdown(t *testing.T) map[string]string {
	t.Helper()
	out := map[string]string{}
	read := func(name string) error {
		text, err := os.ReadFile(name)
		out[strings.TrimPrefix(name, "../../")] = string(text)
		return err
	}
	err := filepath.WalkDir("../../docs", func(name string, d fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(name) != ".md" {
			return err
		}
		return read(name)
	})
	if err == nil {
		err = read("../../README.md")
	}
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// checkLine checks the firn commands in a line of shell code. It returns their number.
func checkLine(t *testing.T, root *cobra.Command, page, line string) (found int) {
	t.Helper()
	line, _, _ = strings.Cut(line, " #")
	for _, part := range regexp.MustCompile(`&&|;|\|\|| \| |\$\(`).Split(line, -1) {
		words := strings.Fields(part)
		for len(words) > 0 && (words[0] == "$" || words[0] == "#" || words[0] == "sudo" ||
			regexp.MustCompile(`^[A-Z_]+=`).MatchString(words[0])) {
			words = words[1:]
		}
		if len(words) < 2 || words[0] != "firn" {
			continue
		}
		found++
		if problem := checkCommand(root, words[1:]); problem != "" {
			t.Errorf("%s: %q: %s", page, strings.TrimSpace(part), problem)
		}
	}
	return found
}

func checkCommand(cmd *cobra.Command, words []string) string {
	named := true // the next word may be a command
	for i := 0; i < len(words); i++ {
		word := strings.Trim(words[i], "[]().,:")
		switch {
		case strings.HasPrefix(word, "-"):
			name, _, set := strings.Cut(strings.TrimLeft(word, "-"), "=")
			f := cmd.Flag(name)
			if strings.HasSuffix(name, "-") || name == "" {
				continue // "--tls-..."
			}
			if f == nil {
				return cmd.CommandPath() + " has no flag --" + name
			}
			if !set && f.NoOptDefVal == "" {
				i++ // skip the flag's value
			}
		case named && cmd.HasSubCommands():
			var next *cobra.Command
			for _, name := range strings.Split(word, "|") {
				if name == "" || name != strings.ToLower(name) {
					return "" // "firn COMMAND"
				}
				if next, _, _ = cmd.Find([]string{name}); next == nil || next == cmd {
					if strings.Contains(cmd.Use, " ") {
						return "" // `firn attach` also takes the name of a volume
					}
					return cmd.CommandPath() + " has no command " + name
				}
			}
			if strings.Contains(word, "|") {
				return ""
			}
			cmd = next
		default:
			named = false
		}
	}
	return ""
}
