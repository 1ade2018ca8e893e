//go:build e2e || system || long

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/test/process"
)

// TestBashCompletion presses Tab in bash, with a gateway that knows the names.
func TestBashCompletion(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "alpha=1G", "--volume", "beta=1G")
	s.Command("iscsi", "target", "create", "iqn.2026-11.io.firn:both")
	const script = `
. /usr/share/bash-completion/bash_completion
firn() { "$FIRN" "$@"; }
compopt() { :; } # works only while bash itself completes
. <(firn completion bash)
COMP_LINE=$1 COMP_POINT=${#1}
read -ra COMP_WORDS <<< "$1"
[ "${1% }" = "$1" ] || COMP_WORDS+=("")
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
__start_firn
printf '%s\n' "${COMPREPLY[@]}"`
	for line, want := range map[string]string{
		"firn volume show a":               "alpha",
		"firn volume rm al":                "alpha",
		"firn volume rm alpha b":           "beta",
		"firn volume set alpha read-":      "read-only=on\nread-only=off",
		"firn node drain ":                 "1",
		"firn tier now b":                  "beta",
		"firn attach --gateway $NBD b":     "beta",
		"firn iscsi lun add x a":           "alpha",
		"firn iscsi target show ":          "iqn.2026-11.io.firn:both",
		"firn volume ren":                  "rename",
		"firn volume create ":              "", // a new name, and no file
		"firn volume show --api $NOBODY a": "",
	} {
		line = strings.NewReplacer("$NBD", s.NBD, "$NOBODY", accepttest.Refusing(t)).Replace(line)
		var r process.Result
		process.Until(t, "a completion of "+line, func() bool { // there is none if the gateway takes a second
			r = process.Try(t, "env", "FIRN="+process.Firn, "FIRN_API="+s.API, "bash", "-c", script, "bash", line)
			return want == "" || strings.TrimSpace(r.Stdout+r.Stderr) != ""
		})
		if got := strings.TrimSpace(r.Stdout); got != want || r.Stderr != "" {
			t.Errorf("%q, Tab: %q, %s; want %q", line, got, r.Stderr, want)
		}
	}
}

// TestOtherCompletions installs the scripts for zsh and fish as docs/reference/commands.md says, and
// completes a command and the name of a volume. In zsh it presses Tab, and then runs the line.
func TestOtherCompletions(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "alpha=1G", "--volume", "beta=1G")
	home := t.TempDir()
	const zshrc = "fpath=($HOME $fpath)\nautoload -U compinit && compinit -u -D\nPS1='ready> '\n"
	write := func(name, text string) {
		t.Helper()
		at := filepath.Join(home, name)
		if err := os.MkdirAll(filepath.Dir(at), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(at, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(".zshrc", zshrc)
	write("_firn", process.Run(t, process.Firn, "completion", "zsh"))
	write(".config/fish/completions/firn.fish", process.Run(t, process.Firn, "completion", "fish"))
	in := func(shell string, args ...string) process.Result {
		t.Helper()
		return process.Try(t, "env", append([]string{"-u", "ZDOTDIR", "-u", "XDG_CONFIG_HOME", "HOME=" + home, "TERM=dumb",
			"PATH=" + filepath.Dir(process.Firn) + ":" + os.Getenv("PATH"), "FIRN_API=" + s.API, shell}, args...)...)
	}

	// A name is not completed if the gateway takes more than a second.
	var r process.Result
	for line, want := range map[string]string{"firn volume show a": "alpha", "firn volume ren": "rename"} {
		process.Until(t, "fish to complete "+line, func() bool {
			r = in("fish", "-c", "complete --do-complete $argv", line)
			return strings.TrimSpace(r.Stdout+r.Stderr) != ""
		})
		if got, _, _ := strings.Cut(strings.TrimSpace(r.Stdout), "\t"); got != want || r.Stderr != "" {
			t.Errorf("fish: %q, Tab: %q, %s; want %q", line, r.Stdout, r.Stderr, want)
		}
	}

	// The word "over" appears in the output, but not in the line that zsh echoes.
	const typist = `
zmodload zsh/zpty
zpty shell zsh -i
zpty -r shell seen '*ready> *'
zpty -w -n shell $'firn volu\tsh\tal\t; echo ov""er\n'
zpty -r shell seen '*over*'
print -r -- $seen`
	process.Until(t, "zsh to complete the name", func() bool {
		r = in("zsh", "-f", "-c", typist)
		return !strings.Contains(r.Stdout, "there is no volume")
	})
	if !strings.Contains(r.Stdout, "replicas ") {
		t.Errorf("zsh completes \"firn volume show alpha\" as\n%s%s", r.Stdout, r.Stderr)
	}
}
