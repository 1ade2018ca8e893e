package main

import (
	"bytes"
	"context"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/daemon"
)

// probe is a command that records its flags.
func probe(args []string, environment map[string]string) (addr string, list []string, sure bool, err error) {
	c := &term.Console{Out: &bytes.Buffer{}, Err: &bytes.Buffer{}}
	lookup := func(name string) (string, bool) { v, ok := environment[name]; return v, ok }
	root := newRoot(c, lookup)
	cmd := &cobra.Command{Use: "probe", RunE: func(*cobra.Command, []string) error { return nil }}
	cmd.Flags().StringVar(&addr, "nbd-test", "default", "")
	cmd.Flags().StringArrayVar(&list, "entry", nil, "")
	cmd.Flags().BoolVar(&sure, "yes", false, "")
	term.FlagOnly(cmd, "yes")
	root.AddCommand(cmd)
	root.SetArgs(append([]string{"probe"}, args...))
	return addr, list, sure, root.ExecuteContext(context.Background())
}

func TestFlagsEnvironmentAndFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "firn.yaml")
	if err := os.WriteFile(file, []byte("nbd-test: from-file\nentry: [a, b]\napi: 127.0.0.1:1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	env := map[string]string{"FIRN_NBD_TEST": "from-env", "FIRN_ENTRY": "x,y", "FIRN_YES": "true"}
	cases := []struct {
		args []string
		env  map[string]string
		addr string
		list string
	}{
		{nil, nil, "default", ""},
		{[]string{"--config", file}, nil, "from-file", "a b"},
		{nil, map[string]string{"FIRN_CONFIG": file}, "from-file", "a b"},
		{[]string{"--config", file}, env, "from-env", "x y"},
		{[]string{"--nbd-test", "from-flag", "--entry", "z"}, env, "from-flag", "z"},
	}
	for _, c := range cases {
		addr, list, sure, err := probe(c.args, c.env)
		if err != nil || addr != c.addr || strings.Join(list, " ") != c.list || sure {
			t.Errorf("%v with %v: %q, %v, %v, %v", c.args, c.env, addr, list, sure, err)
		}
	}
}

func TestBadConfiguration(t *testing.T) {
	for text, want := range map[string]string{
		"nbd-tset: x":                  "unknown key nbd-tset",
		"yes: true":                    "unknown key yes",
		"nbd-test: {a: b}":             "neither a plain value nor a list",
		"json: perhaps":                "perhaps",
		"nbd-test: [":                  "yaml",
		"[a, b]":                       "not a list of flags",
		"just words":                   "not a list of flags",
		"entry: [[1], [2]]":            "", // a list with one element counts as a plain value
		"entry: a\nentry: b":           `"entry" already defined at line 1; a flag that may be repeated takes a list`,
		"entry: {a: 1G}":               "neither a plain value nor a list",
		"nbd-test: ~":                  `write "" for an empty value`,
		"json:":                        "json: it is empty",
		"--NBD_test: x":                "nbd-test may be meant",
		"json: true\n---\n":            "several documents",
		"nbd-test: \xfc":               "line 1 is not UTF-8",
		"entry:\n\t- a":                "line 2 begins with a tab",
		"nbd-test:\u00a0x\njson: true": "line 1 has a no-break space",
	} {
		file := filepath.Join(t.TempDir(), "firn.yaml")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		_, _, _, err := probe([]string{"--config", file}, nil)
		switch {
		case want == "" && err != nil:
			t.Errorf("%q: %v", text, err)
		case want != "" && (err == nil || !strings.Contains(err.Error(), want) || api.ExitCode(err) != 2):
			t.Errorf("%q: %v; want %q", text, err, want)
		}
	}
	if _, _, _, err := probe([]string{"--config", "/does/not/exist"}, nil); err == nil || api.ExitCode(err) != 2 {
		t.Errorf("%v", err)
	}
}

func TestCommandLineErrors(t *testing.T) {
	nobody := accepttest.Refusing(t)
	for _, c := range []struct {
		args string
		exit int
		text string
	}{
		{"--nonsense", 2, "unknown flag"},
		{"up -volume demo=10G", 2, "--volume may be meant"},
		{"up --node=3", 2, "--nodes may be meant"},
		{"up --tls x", 2, "unknown flag: --tls; see `firn up --help`"},
		{"nonsense", 2, "unknown command"},
		{"create x 10G", 2, "`firn volume` may be meant"},
		{"volume create x", 2, "it takes 2 arguments, 1 was given"},
		{"volume set x", 2, "it takes at least 2 arguments, 1 was given"},
		{"trash restore", 2, "it takes 1 to 2 arguments, none was given"},
		{"volume create x 1G --replicas 0", 2, "use 1, 3 or 5"},
		{"volume create x 1G --replicas many", 2, "a whole number is needed"},
		{"volume ls --timeout 5", 2, "write it as 30s"},
		{"up --nodes 99999999999999999999", 2, "out of range"},
		{"up --volume a=1G --volume a=2G", 2, "asked for twice"},
		{"up --volume ä=1G", 2, "'ä' is not allowed"},
		{"up --nbd 10809", 2, "HOST:PORT, such as 127.0.0.1:10809"},
		{"up --api nowhere", 2, "HOST:PORT"},
		{"up --nbd=", 2, "--nbd is empty"},
		{"node --id 1 --disk d --etcd http://e:1 --listen=", 2, "--listen is empty"},
		{"up --http localhost:http2", 2, "is not a port"},
		{"node --id 1 --disk d --etcd foo", 2, "--etcd foo: write it as http://HOST:2379"},
		{"node --id 1 --disk d --etcd ftp://a:1", 2, "http://HOST:2379"},
		{"gateway --id g --data d --etcd http://a", 2, "with the port"},
		{"volume nonsense", 2, "unknown command"},
		{"volume list --api " + nobody, 6, "no answer"},
		{"volume delete x --api " + nobody, 6, "no answer"},
		{"volume extend x 1G", 2, "`firn volume resize` may be meant"},
		{"volume attach x", 2, "`firn attach` may be meant"},
		{"umount x", 2, "`firn detach` may be meant"},
		{"iscsi target creat x", 2, "`firn iscsi target create` may be meant"},
		{"volume create", 2, "usage: firn volume create NAME SIZE"},
		{"volume create x 10Q", 2, "is not a size"},
		{"volume create x 10 GB --api " + nobody, 6, "no answer"},
		{"volume create x 10 20", 2, "it takes 2 arguments, 3 were given"},
		{"volume resize x +10M --shrink", 2, "grows the volume"},
		{"volume resize x +1.5 GiB --api " + nobody, 6, "no answer"},
		{"volume set x colour=red", 2, "no setting"},
		{"volume ls --api " + nobody, 6, "no answer from " + nobody + " (dial tcp " + nobody +
			": connect: connection refused); start"},
		{"volume ls --api firn.invalid:7400", 2, "--insecure"},
		{"volume ls --api 127.0.0.1", 2, "write it as HOST:PORT"},
		{"volume ls --api http://127.0.0.1:7400", 2, "write it as HOST:PORT"},
		{"volume ls --tls-cert x", 2, "must be given together"},
		{"up --volume demo=0", 2, "--volume demo=0: size 0"},
		{"up --volume demo=10", 2, "bytes, unless it has a unit"},
		{"up --data cli_test.go", 2, "is a file: name a folder"},
		{"node --id 1 --disk d=3Q --etcd http://e:1", 2, "--disk d=3Q"},
		{"gateway --id g --data d --etcd", 2, "needs an argument"},
		{"up --tier /srv/cold", 2, "--tier: the URL of an object store"},
		{"up --tier file://srv/cold", 2, "has two slashes"},
		{"node --id 1 --disk d --etcd http://e:1 --tier s3://cold?endpoint=localhost", 2, "http:// or https://"},
		{"up --tier-after 0", 2, "write never"},
		{"tier now", 2, "usage: firn tier now NAME"},
		{"tier now x --api " + nobody, 6, "no answer"},
	} {
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		got := run(context.Background(), con, func(string) (string, bool) { return "", false }, strings.Fields(c.args))
		if got != c.exit || !strings.Contains(errs.String(), c.text) || out.Len() > 0 {
			t.Errorf("firn %s: exit %d, stderr %q, stdout %q; want %d and %q", c.args, got, errs.String(), out.String(),
				c.exit, c.text)
		}
	}
}

// TestServers: only servers are started a second time, for more timer slack.
func TestServers(t *testing.T) {
	root := newRoot(&term.Console{}, os.LookupEnv)
	for args, want := range map[string]bool{
		"up": true, "up --nodes 3": true, "--config up.yaml up": true, "--json gateway --id g": true,
		"fs serve home": true, "fs mount home /mnt": true, "fs ls": false,
		"node --id 1 --disk d": true, "node ls": false, "status": false, "attach up": false, "": false, "nodes": false,
	} {
		if serves(root, strings.Fields(args)) != want {
			t.Errorf("firn %s starts a server: %v", args, !want)
		}
	}
}

func TestHelpNamesEveryCommand(t *testing.T) {
	var out bytes.Buffer
	if code := run(context.Background(), &term.Console{Out: &out, Err: &out}, os.LookupEnv,
		[]string{"--help"}); code != 0 {
		t.Fatal(out.String())
	}
	for _, name := range []string{"up", "node", "gateway", "volume", "attach", "detach", "status", "health", "doctor",
		"top", "tier", "cache", "completion"} {
		if !strings.Contains(out.String(), "\n  "+name+" ") {
			t.Errorf("--help does not list %s:\n%s", name, out.String())
		}
	}
}

// TestHelpNamesBothProtocols checks that users who look for iSCSI find it.
func TestHelpNamesBothProtocols(t *testing.T) {
	for _, args := range [][]string{{"--help"}, {"gateway", "--help"}} {
		var out bytes.Buffer
		run(context.Background(), &term.Console{Out: &out, Err: &out}, os.LookupEnv, args)
		first, _, _ := strings.Cut(out.String(), "\n\n")
		if !strings.Contains(first, "NBD") || !strings.Contains(first, "iSCSI") {
			t.Errorf("%v begins with\n%s", args, first)
		}
	}
}

// TestRefusedStartLeavesNothing checks that problems with the ports are found before a new folder
// is created.
func TestRefusedStartLeavesNothing(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	etcd := "http://" + accepttest.Refusing(t)
	for flag, args := range map[string][]string{
		"--nbd": {"up", "--nbd", taken.Addr().String(), "--api", "127.0.0.1:0", "--http", "", "--data"},
		"--api": {"gateway", "--id", "gw1", "--etcd", etcd, "--nbd", "127.0.0.1:0", "--api", taken.Addr().String(),
			"--http", "", "--data"},
		"--listen": {"node", "--id", "1", "--etcd", etcd, "--listen", taken.Addr().String(), "--http", "", "--disk"},
	} {
		dir := filepath.Join(t.TempDir(), "new")
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		code := run(t.Context(), con, func(string) (string, bool) { return "", false }, append(args, dir))
		if code != 5 || !strings.Contains(errs.String(), flag+" "+taken.Addr().String()) {
			t.Errorf("%s: exit %d, %s", args[0], code, errs.String())
		}
		if !daemon.Missing(dir) {
			t.Errorf("the refused start of %s left %s", args[0], dir)
		}
	}
}

// TestTooSmallDiskLeavesNothing checks that a capacity that no disk can work with is refused before
// a new folder is created.
func TestTooSmallDiskLeavesNothing(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "new")
	// If a start is not refused, it waits for etcd.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, args := range [][]string{
		{"up", "--nbd", "127.0.0.1:0", "--api", "127.0.0.1:0", "--http", "", "--data", dir, "--capacity", "511M"},
		{"node", "--id", "1", "--etcd", "http://" + accepttest.Refusing(t), "--listen", "127.0.0.1:0", "--http", "",
			"--disk", dir + "=511M"},
	} {
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		code := run(ctx, con, func(string) (string, bool) { return "", false }, args)
		if code != 2 || !strings.Contains(errs.String(), "at least 512M") {
			t.Errorf("%s: exit %d, %s", args[0], code, errs.String())
		}
		if !daemon.Missing(dir) {
			t.Errorf("the refused start of %s left %s", args[0], dir)
		}
	}
}

// TestAllTakenPortsAtOnce checks that one error names all ports that are taken.
func TestAllTakenPortsAtOnce(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	at, etcd := taken.Addr().String(), "http://"+accepttest.Refusing(t)
	for name, flags := range map[string][]string{"up": {"--nbd", "--api", "--iscsi", "--http"},
		"node": {"--listen", "--http"}} {
		args := []string{name}
		if name == "node" {
			args = append(args, "--id", "1", "--etcd", etcd, "--disk", t.TempDir())
		} else {
			args = append(args, "--data", t.TempDir())
		}
		for _, flag := range flags {
			args = append(args, flag, at)
		}
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		code := run(t.Context(), con, func(string) (string, bool) { return "", false }, args)
		for _, flag := range flags {
			if code != 5 || !strings.Contains(errs.String(), flag+" "+at+": another process listens there") {
				t.Errorf("%s: exit %d, and nothing of %s in\n%s", name, code, flag, errs.String())
			}
		}
	}
}

// TestUnusableFolder checks that the error names the flag for the folder.
func TestUnusableFolder(t *testing.T) {
	t.Parallel()
	for _, dir := range []string{"/proc/my data", ""} {
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		args := []string{"up", "--nbd", "127.0.0.1:0", "--api", "127.0.0.1:0", "--http", "", "--data", dir}
		if code := run(t.Context(), con, func(string) (string, bool) { return "", false }, args); code != 2 ||
			!strings.Contains(errs.String(), "cannot use --data '"+dir+"'") {
			t.Errorf("exit %d, %s", code, errs.String())
		}
	}
}

// TestVersionNamesTheCommit checks that the version contains the commit set by the linker, if the
// build has not recorded one.
func TestVersionNamesTheCommit(t *testing.T) {
	was := revision
	defer func() { revision = was }()
	if revision = "0123456789ab"; !strings.HasPrefix(version(), release+"-") {
		t.Errorf("version %s names no commit", version())
	}
}

// TestVersionCommand checks that `firn version` works without a gateway and agrees with --version.
func TestVersionCommand(t *testing.T) {
	for _, c := range []struct{ args, want string }{
		{"version", "go        " + runtime.Version()}, {"version --json", `"go": "` + runtime.Version() + `"`},
		{"--version", "firn version " + version()},
	} {
		var out, errs bytes.Buffer
		con := &term.Console{In: strings.NewReader(""), Out: &out, Err: &errs}
		code := run(t.Context(), con, func(string) (string, bool) { return "", false }, strings.Fields(c.args))
		if code != 0 || !strings.Contains(out.String(), c.want) || errs.Len() > 0 {
			t.Errorf("firn %s: exit %d, %q, %q; want %q", c.args, code, out.String(), errs.String(), c.want)
		}
	}
}
