package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/term"
)

// flagOf is one flag of one command.
type flagOf struct {
	path []string
	*pflag.Flag
}

func (f flagOf) String() string { return "firn " + strings.Join(f.path, " ") + " --" + f.Name }

func (f flagOf) variable() string {
	return "FIRN_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
}

// ownFlags returns the flags of all commands. An inherited flag appears once.
func ownFlags() (all []flagOf) {
	eachCommand(newRoot(&term.Console{}, environment(nil)), func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			all = append(all, flagOf{strings.Fields(cmd.CommandPath())[1:], f})
		})
	})
	return all
}

func environment(values map[string]string) func(string) (string, bool) {
	return func(name string) (string, bool) { v, ok := values[name]; return v, ok }
}

// configured returns a command with its flags set as they are when it begins to run, and what it has said.
func configured(t *testing.T, path, args []string, values map[string]string) (*cobra.Command, string, error) {
	t.Helper()
	var said bytes.Buffer
	root := newRoot(&term.Console{Out: &said, Err: &said}, environment(values))
	root.SetErr(&said)
	cmd, _, err := root.Find(path)
	if err != nil {
		t.Fatal(err)
	}
	if err = cmd.ParseFlags(args); err == nil {
		err = root.PersistentPreRunE(cmd, nil)
	}
	return cmd, said.String(), err
}

func configFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "firn.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// TestConsentIsTyped checks O2 for every flag of every command: neither the environment nor a file turns on a
// switch that is not known to be harmless, or sets a flag that says what is deleted.
func TestConsentIsTyped(t *testing.T) {
	harmless := strings.Fields(`no-fua no-io-uring
		balance controller encrypt external-keeper foreground if-missing insecure iscsi-auto json node once
		pprof rdma rdma-unencrypted read-only registered-only strict-reads wire index-journal`)
	choosing := regexp.MustCompile(`^(keep|accept|at$|as-of|to$|lun$|older|before)`)
	checked := 0
	for _, f := range ownFlags() {
		value := "1"
		if f.Value.Type() == "bool" {
			value = fmt.Sprint(f.DefValue != "true")
		} else if !choosing.MatchString(f.Name) {
			continue
		}
		for source, values := range map[string]map[string]string{
			"the environment": {f.variable(): value},
			"a file":          {"FIRN_CONFIG": configFile(t, f.Name+": "+value)},
		} {
			cmd, said, err := configured(t, f.path, nil, values)
			switch set := cmd.Flag(f.Name).Changed; {
			case slices.Contains(harmless, f.Name):
				if !set || err != nil {
					t.Errorf("%v: %s no longer sets it: %v", f, source, err)
				}
			case set:
				t.Errorf("%v: %s gives consent", f, source)
			case f.Name == "dry-run" && err == nil:
				t.Errorf("%v: the command would change something, although %s asks for a dry run", f, source)
			case strings.HasPrefix(f.Name, "keep") && err == nil:
				t.Errorf("%v: the command would delete what %s asks to keep", f, source)
			case value != "false" && !strings.Contains(fmt.Sprint(said, err), "only on the command line"):
				t.Errorf("%v: nobody is told that %s has no effect: %q, %v", f, source, said, err)
			}
		}
		checked++
	}
	if checked < 40 {
		t.Errorf("only %d flags were found", checked)
	}
	for _, args := range []string{"--dry-run", "--dry-run=false"} {
		if _, _, err := configured(t, []string{"snapshot", "rm"}, []string{args},
			map[string]string{"FIRN_DRY_RUN": "1"}); err != nil {
			t.Errorf("%s: %v", args, err)
		}
	}
	old := configFile(t, "force: true\ndry-run: false\nundo: false\nexpendable: true")
	if _, said, err := configured(t, []string{"up"}, []string{"--config", old}, nil); err != nil || said != "" {
		t.Errorf("a server does not start with a file that it took before: %q, %v", said, err)
	}
}

// TestListsAddUp checks O2 for every flag whose type or help speaks of a list.
func TestListsAddUp(t *testing.T) {
	list := regexp.MustCompile(`repeated|commas|\w,\w|RULES|addresses|endpoints|how many snapshots`)
	samples := map[string][2]string{"keep": {"7d", "4w"}, "lun": {"1", "2"}, "snapshots": {"daily:3", "weekly:2"}}
	var found []string
	for _, f := range ownFlags() {
		if _, slice := f.Value.(pflag.SliceValue); !slice && !list.MatchString(f.Usage) {
			continue
		}
		if f.Name == "api" { // checked below
			continue
		}
		found = append(found, f.Name)
		two, ok := samples[f.Name]
		if !ok {
			two = [2]string{"a:1", "b:2"}
		}
		cmd, _, err := configured(t, f.path, []string{"--" + f.Name, two[0], "--" + f.Name, two[1]}, nil)
		if got := strings.Trim(cmd.Flag(f.Name).Value.String(), "[]"); err != nil || got != two[0]+","+two[1] {
			t.Errorf("%v: %s and %s make %s, %v", f, two[0], two[1], got, err)
		}
	}
	for _, name := range []string{"keep", "etcd", "gateway", "nbd-allow", "snapshots", "disk", "server", "volume"} {
		if !slices.Contains(found, name) {
			t.Errorf("--%s was not checked", name)
		}
	}
	cmd, _, err := configured(t, []string{"volume", "create"}, []string{"--quota", "1G", "--quota", "2G"}, nil)
	if got := cmd.Flag("quota").Value.String(); err != nil || got != "2G" {
		t.Errorf("of two single values, %s counts; %v", got, err)
	}
	// Scripts override --api to reach another cluster. If the lists added up, their changes would go to the first.
	cmd, _, err = configured(t, []string{"status"}, []string{"--api", "a:1", "--api", "b:2,c:3"}, nil)
	if got := cmd.Flag("api").Value.String(); err != nil || got != "b:2,c:3" {
		t.Errorf("of two --api, %s counts; %v", got, err)
	}
}

// TestListsFromEverySource checks the ways in which people write a list of addresses.
func TestListsFromEverySource(t *testing.T) {
	for command, flag := range map[string]string{"node": "etcd", "attach": "gateway"} {
		variable := "FIRN_" + strings.ToUpper(flag)
		for _, values := range []map[string]string{
			{variable: "a:1,b:2"}, {variable: " a:1 , b:2 \r"}, {variable: `"a:1,b:2"`}, {variable: `'a:1, b:2' `},
			{"FIRN_CONFIG": configFile(t, flag+": a:1, b:2")}, {"FIRN_CONFIG": configFile(t, flag+": ['a:1', 'b:2']")},
		} {
			cmd, _, err := configured(t, []string{command}, nil, values)
			if got := strings.Trim(cmd.Flag(flag).Value.String(), "[]"); err != nil || got != "a:1,b:2" {
				t.Errorf("%s with %q: %s, %v", command, values, got, err)
			}
		}
	}
}

// TestOneNameOneMeaning checks that flags which share a variable take the same kind of value.
func TestOneNameOneMeaning(t *testing.T) {
	kinds := map[string]map[string]flagOf{}
	for _, f := range ownFlags() {
		// The URL is no valid value for most flags, so a flag that reads it is either set or fails.
		values := map[string]string{f.variable(): "file:///cold"}
		if cmd, _, err := configured(t, f.path, nil, values); err == nil && !cmd.Flag(f.Name).Changed {
			continue
		}
		kind, _ := pflag.UnquoteUsage(f.Flag)
		if kinds[f.Name] == nil {
			kinds[f.Name] = map[string]flagOf{}
		}
		kinds[f.Name][strings.TrimSuffix(strings.TrimPrefix(kind, "u"), "32")] = f
	}
	delete(kinds, "id") // the process's own id: a number for a node, and any name for a gateway
	for name, of := range kinds {
		if len(of) > 1 {
			t.Errorf("one setting has several meanings: %s: %v", name, of)
		}
	}
	for _, c := range []struct {
		values map[string]string
		want   string
	}{
		{map[string]string{"FIRN_TIER": "s3://b/p?endpoint=http://s3:1"}, "default"},
		{map[string]string{"FIRN_TIER": ""}, "default"},
		{map[string]string{"FIRN_CONFIG": configFile(t, "tier: file:///cold")}, "default"},
		{map[string]string{"FIRN_TIER": "30d"}, "30d"},
		{map[string]string{"FIRN_TIER": "file:///cold", "FIRN_CONFIG": configFile(t, "tier: never")}, "never"},
	} {
		for _, path := range [][]string{{"volume", "create"}, {"volume", "import"}, {"fs", "create"}} {
			cmd, _, err := configured(t, path, nil, c.values)
			if got := cmd.Flag("tier").Value.String(); err != nil || got != c.want {
				t.Errorf("%v with %v: --tier %s, %v", path, c.values, got, err)
			}
		}
	}
}

// TestMinutesAreSpelledOut checks every flag that takes a TIME.
func TestMinutesAreSpelledOut(t *testing.T) {
	checked := 0
	for _, f := range ownFlags() {
		if kind, _ := pflag.UnquoteUsage(f.Flag); kind != "TIME" || strings.Contains(f.Usage, "6m (months)") {
			continue // with such a help, m is months, which keeps more than minutes would
		}
		checked++
		for value, want := range map[string]string{"6m": "6 minutes", "120M": "120 minutes", "6min": "", "6mo": ""} {
			_, said, err := configured(t, f.path, []string{"--" + f.Name, value}, nil)
			if err != nil || !strings.Contains(said, want) || want == "" && said != "" {
				t.Errorf("%v %s: %q, %v", f, value, said, err)
			}
		}
	}
	if checked < 8 {
		t.Errorf("only %d flags were found", checked)
	}
}

// TestConfigurationThatEatsMemory checks that such files are refused, in one short line.
func TestConfigurationThatEatsMemory(t *testing.T) {
	var keys, laughs strings.Builder
	for i := range 9000 {
		fmt.Fprintf(&keys, "k%d: 1\n", i)
	}
	laughs.WriteString("k0: &k0 [x, x, x, x, x, x, x, x]\n")
	for i := range 6 {
		fmt.Fprintf(&laughs, "k%d: &k%[1]d [%s]\n", i+1, strings.Repeat(fmt.Sprintf("*k%d,", i), 30))
	}
	long := strings.Repeat("x", 100000)
	for want, text := range map[string]string{
		"contains itself":               "timeout: &a [*a]",
		"line 1 contains itself":        "&a {<<: *a}",
		"nested too deeply":             "timeout: " + strings.Repeat("[", 5000) + strings.Repeat("]", 5000),
		"already defined at line 1":     strings.Repeat("timeout: 1s\n", 9000),
		"already defined at line 2":     "<<:\n" + strings.Repeat("  timeout: 1s\n", 9000),
		"more than 1000 keys":           keys.String(),
		"and 895 more":                  keys.String()[:strings.Index(keys.String(), "k900:")],
		"aliases repeat too much":       laughs.String(),
		"too much: write the values":    "api: &a " + long + "\ndisk: [" + strings.Repeat("*a,", 1000) + "]",
		"larger than 1M":                "disk: [" + strings.Repeat("a,", 1<<20) + "]",
		"unknown key xxx":               "? " + long + "\n: 1",
		"timeout: invalid argument \"x": "timeout: " + long,
	} {
		_, _, err := configured(t, []string{"volume", "ls"}, []string{"--config", configFile(t, text)}, nil)
		if got := fmt.Sprint(err); !strings.Contains(got, want) || len(got) > 1000 || strings.Contains(got, "\n") {
			t.Errorf("%.30q: %.1000s; want %q", text, got, want)
		}
	}
}

// TestNearMisses checks that what people try leads to the right command.
func TestNearMisses(t *testing.T) {
	for args, want := range map[string]string{
		"backup list file:///none":         "`firn backup ls`",
		"backup restore file:///none v":    "`firn restore URL VOLUME`",
		"backup check file:///none v":      "`firn backup verify`",
		"backup create v file:///none":     "`firn backup VOLUME URL`",
		"snapshot revert v@s":              "`firn volume revert`",
		"snapshot rollback v@s":            "`firn volume revert`",
		"snapshot restore v@s":             "`firn volume revert VOLUME@SNAPSHOT`",
		"snapshot clone v@s w --size 1G":   "`firn volume clone`",
		"snapshot destroy v@s --force":     "`firn snapshot rm`",
		"snapshots":                        "`firn snapshot`",
		"clone v@s w":                      "`firn volume clone`",
		"Volume ls":                        "`firn volume`",
		"vloume ls":                        "`firn volume`",
		"disk ls":                          "`firn status`",
		"disk list":                        "`firn status`",
		"gateway ls":                       "`firn status`",
		"trash rm v":                       "`firn trash empty`",
		"volume undelete v":                "`firn trash restore NAME`",
		"volume snapshot v":                "`firn snapshot create VOLUME@NAME`",
		"fs extend home 1T":                "`firn fs resize`",
		"cache info":                       "`firn cache status`",
		"iscsi list":                       "`firn iscsi target ls`",
		"help snapshot rollback":           "`firn volume revert`",
		"volume set v --quota 32M":         "quota=VALUE",
		"volume set v --size 1G":           "`firn volume resize NAME SIZE`",
		"iscsi target set t --chap on":     "chap=VALUE",
		"volume create v --size 1G":        "SIZE is an argument; usage: firn volume create NAME SIZE",
		"volume create v 1G --snapshots x": "`firn volume set NAME snapshots=VALUE`",
		"volume create v 1G --copies 3":    "--replicas may be meant",
		"volume create v 1G --qouta 1G":    "--quota may be meant",
		"volume rm v -f":                   "--yes may be meant",
		"snapshot rm v@s -f":               "--force may be meant",
		"snapshot rm v@s --dry_run":        "--dry-run may be meant",
		"volume set v size=1G":             "`firn volume resize NAME SIZE`",
		"volume create 1G v":               "the name comes first",
		"stop":                             "Ctrl-C",
		"backup purge file:///none":        "`firn backup prune`",
		"snapshot prune v":                 "`firn snapshot rm VOLUME@PATTERN`",
		"trash prune":                      "`firn trash empty`",
		"volume ls v":                      "it takes no arguments",
		"volume ls -o json":                "--json may be meant",
		"volume rename v w -y":             "asks no question",
	} {
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		code := run(context.Background(), con, environment(map[string]string{"FIRN_API": "nowhere"}),
			strings.Fields(args))
		if code == 0 || !strings.Contains(errs.String(), want) {
			t.Errorf("firn %s: exit %d, %q; want %s", args, code, errs.String(), want)
		}
	}
	root := newRoot(&term.Console{}, environment(nil))
	for tried, right := range elsewhere {
		for line := range strings.SplitSeq(right, "` or `firn ") {
			if problem := checkCommand(root, strings.Fields(line)); problem != "" {
				t.Errorf("%s leads to %s: %s", tried, line, problem)
			}
		}
	}
}
