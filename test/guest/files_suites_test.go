//go:build suites

package guest

import (
	"cmp"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/test/process"
)

var (
	pjdfstestDir = flag.String("pjdfstest", "", "a checkout of https://github.com/pjd/pjdfstest")
	xfstestsDir  = flag.String("xfstests", "", "a checkout of https://github.com/kdave/xfstests")
	generic      = flag.String("generic", "", "xfstests' generic tests to run instead of the short ones: numbers, or slow")
)

// pjdfstestKnown has the checks that fail with the stock NFS server as well, by file.
var pjdfstestKnown = map[string]struct{ checks, why string }{
	"symlink/03": {"1 2", "the target of a symbolic link must be shorter than 1,024 bytes in XFS"},
	"unlink/14":  {"4", "a client renames a file that is deleted while open, so it still has a link"},
}

// genericKnown has the tests of xfstests that fail with the stock NFS server as well, and why. None
// of genericTests does.
var genericKnown = map[string]string{}

// genericTests and slowGenericTests are the tests of xfstests that apply to NFS, by their requirements. The first
// are short in an emulated machine. Both leave out those that swap to NFS, because the server shares the kernel.
const genericTests = `
002 005 020 028 029 030 035 036 080 084 086 087 088 098 103 116 118 119 123 126 128 130 131 134 135
138 139 140 141 144 146 148 169 178 179 181 184 193 198 202 203 210 212 213 214 215 221 228 236 240
245 246 248 249 253 254 257 258 285 296 303 306 308 309 313 314 317 337 355 359 360 364 373 377 378
393 394 401 407 412 420 423 428 430 431 432 433 434 436 439 443 445 448 450 452 463 467 477 486 490
504 514 518 523 525 532 533 539 565 567 568 586 591 597 598 609 611 612 618 633 634 637 638 639 647
680 683 684 694 696 701 706 708 728 729 754 755 763`

const slowGenericTests = `
001 006 007 011 013 014 037 069 070 074 075 089 091 100 109 112 113 117 124 125 127 129 132 133 142
143 150 151 152 154 157 161 164 165 166 167 168 170 175 183 185 186 188 189 190 191 196 197 201 207
208 209 239 242 243 247 263 284 286 287 289 290 291 292 310 323 330 332 339 340 344 345 346 354 358
363 391 406 415 426 437 438 446 451 460 464 471 476 478 521 522 524 538 544 551 604 615 632 642 650
657 658 659 660 663 664 665 670 671 672 673 676 707 733 736 749 750 759 760 761`

// buildPackages are needed to build the suites, and to run pjdfstest.
var buildPackages = []string{"autoconf", "automake", "gcc", "libacl1-dev", "libaio-dev", "libattr1-dev", "libtool-bin",
	"make", "openssl", "pkg-config", "uuid-dev", "xfslibs-dev"}

// gnuPackages have the programs that xfstests needs. They are in /gnu, because busybox has /bin.
var gnuPackages = []string{"acl", "attr", "bash", "bc", "coreutils", "diffutils", "findutils", "grep", "hostname", "mawk",
	"mount", "perl-base", "procps", "sed", "util-linux", "xfsprogs"}

var (
	inBin = regexp.MustCompile(`^(/usr)?/s?bin/[^/]+$`)
	// ofBusybox are left to busybox: su would need PAM.
	ofBusybox = []string{"su", "runuser"}
)

// addTree adds the files in a folder of the host, or a single one.
func addTree(t *testing.T, cfg Config, to, from string) {
	err := filepath.WalkDir(from, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && !slices.Contains([]string{".c", ".h", ".o", ".lo"}, filepath.Ext(path)) {
			cfg.Files[to+strings.TrimPrefix(path, from)] = path
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// suitesConfig returns a guest with the suites that were built in two folders.
func suitesConfig(t *testing.T, pjdfstest, xfstests string) Config {
	cfg := Config{Programs: []string{"openssl", "getconf"}, Files: map[string]string{},
		Links: map[string]string{"/bin/bash": "/gnu/bash", "/bin/perl": "/gnu/perl", "/gnu/awk": "mawk"},
		Texts: map[string]string{"/rounds": fileRounds, "/generic": genericScript, "/fsx": fsxRound,
			"/fsstress": fsstressRound,
			"/etc/passwd": "root:x:0:0::/root:/bin/sh\ndaemon:x:1:1::/tmp:/bin/sh\nbin:x:2:2::/tmp:/bin/sh\n" +
				"fsgqa:x:1000:1000::/tmp:/bin/bash\nfsgqa2:x:1001:1001::/tmp:/bin/bash\nnobody:x:65534:65534::/tmp:/bin/sh\n",
			"/etc/group": "root:x:0:\ndaemon:x:1:\nbin:x:2:\nfsgqa:x:1000:\nfsgqa2:x:1001:\nnogroup:x:65534:\n"}}
	for _, path := range strings.Split(process.Run(t, "dpkg", append([]string{"-L"}, gnuPackages...)...), "\n") {
		switch info, err := os.Stat(path); {
		case err != nil || info.IsDir() || slices.Contains(ofBusybox, filepath.Base(path)):
		case inBin.MatchString(path):
			cfg.Files["/gnu/"+filepath.Base(path)] = path
		case strings.Contains(path, "-gnu/perl-base/"):
			cfg.Files[path] = path
		}
	}
	for _, name := range []string{"pjdfstest", "tests"} {
		addTree(t, cfg, "/pjdfstest/"+name, filepath.Join(pjdfstest, name))
	}
	for _, name := range []string{"check", "common", "ltp", "src", "tests/generic"} {
		addTree(t, cfg, "/xfstests/"+name, filepath.Join(xfstests, name))
	}
	return cfg
}

// buildSuite builds a suite in its checkout dir, which has the file mark, and returns dir.
func buildSuite(t *testing.T, name, dir, mark, script string) string {
	if _, err := os.Stat(filepath.Join(dir, mark)); err != nil || !filepath.IsAbs(dir) {
		t.Fatalf("%q is not the absolute path of a checkout of %s; see docs/reference/files.md", dir, name)
	}
	commit := process.Run(t, "sh", "-c", `git --git-dir="$0/.git" rev-parse HEAD || echo unknown`, dir)
	t.Logf("%s is at commit %s", name, commit)
	process.Run(t, "env", "-C", dir, "sh", "-ec", script)
	return dir
}

// TestFileSuites runs pjdfstest, fsx, fsstress and xfstests on a file system. What fails is run again
// with the stock NFS server, and is accepted only if it fails there, too, and is listed above.
func TestFileSuites(t *testing.T) {
	needPackages(t, slices.Concat(buildPackages, gnuPackages)...)
	pjdfstest := buildSuite(t, "pjdfstest", *pjdfstestDir, "pjdfstest.c",
		"[ -e Makefile ] || { autoreconf -ifs; ./configure; }; make pjdfstest")
	xfstests := buildSuite(t, "xfstests", *xfstestsDir, "ltp/fsx.c",
		"make include/builddefs; make include lib ltp src; make -C tests/generic")
	g, cluster := bootBesideStock(t, suitesConfig(t, pjdfstest, xfstests))
	g.Run("ln -s /proc/self/fd /dev/fd; chmod 1777 /tmp")
	g.mountTwo()
	t.Run("pjdfstest", func(t *testing.T) { runPjdfstest(t, g.Guest, pjdfstest) })
	t.Run("xfstests", func(t *testing.T) { runGeneric(t, g.With(t)) })
	t.Run("crash", func(t *testing.T) { checkCrash(&fileGuest{g.With(t), g.a, g.b}) })
	t.Run("failovers", func(t *testing.T) {
		sub := &fileGuest{g.With(t), g.a, g.b}
		sub.throughFailovers(&fileLoad{script: "fsx", client: 1}, &fileLoad{script: "fsx", client: 2},
			&fileLoad{script: "fsstress", client: 1}, &fileLoad{script: "fsstress", client: 2})
	})
	if !t.Failed() { // or programs may still run
		g.checkXFS(cluster)
	}
}

// checkCrash makes changes that the kernel's NFS server does not commit, calls fsync, and crashes the server.
// The stock server loses them. Firn must not.
func checkCrash(g *fileGuest) {
	const change = `fill() { f=$1; shift; /gnu/xfs_io -f -c 'pwrite -q -S 1 0 16k' -c fsync "$@" -c fsync $f; }
		cd %s; fill punched -c 'fpunch 4000 8388'; fill truncated -c 'truncate 4000' -c 'pwrite -q 1m 10'
		/gnu/setfattr -n user.kept -v yes punched; /gnu/xfs_io -c fsync punched; cd /`
	// lost returns how many old bytes are back in each file, and how many attributes are missing.
	lost := func(dir string) string {
		return g.Run("cd " + dir + `; old() { tail -c +4001 $1 | head -c 8388 | tr -d '\0' | wc -c; }
			echo $(old punched) $(old truncated) $(/gnu/getfattr -n user.kept punched > /dev/null 2>&1 && echo 0 || echo 1)`)
	}
	g.Run(fmt.Sprintf(change, "/mnt/stock1") + "; /gnu/xfs_io -x -c shutdown /srv")
	g.Run(`/gnu/umount -lc /mnt/stock1 /mnt/stock2; rpc.nfsd 0; exportfs -f; umount /srv; mount /dev/vda /srv`)
	stock := lost("/srv")

	g.Run(fmt.Sprintf(change, "/mnt/1"))
	g.signal(g.a, "STOP")
	g.a.cutOff()
	firn := lost("/mnt/2")
	g.hideDevice(g.b, g.a)
	g.a.rejoin()
	g.signal(g.a, "CONT")
	g.awaitRole(g.a, "standby")
	g.stop(g.b)
	g.awaitRole(g.a, "serving")
	g.standBy(g.b, g.a)
	process.Measured(g.t, "lost in a crash (bytes of a hole, bytes of a truncation, attributes): "+
		"%s with Firn, %s with the stock server", firn, stock)
	if firn != "0 0 0" {
		g.t.Error("changes were lost after fsync")
	}
}

// fsxRound uses the page cache and mmap on client 1, and O_DIRECT on client 2.
//
// It leaves out -c, with which fsx drops the kernel's caches. That has kept a standby in the same kernel
// from mounting the volume (docs/reference/files.md, "Known faults").
const fsxRound = `[ $1 = 1 ] || how="-Z -R -W -r 4096 -w 4096 -t 4096"
/xfstests/ltp/fsx -q -N 200 -S $2 -P /tmp $how /mnt/$1/fsx.$1`

// fsstressRound fails on EIO and ESTALE, which fsstress only prints. Some operations print nothing. It
// leaves out sync, which would also wait for the XFS of a paused server in the same kernel.
const fsstressRound = `/xfstests/ltp/fsstress -v -n 50 -p 2 -s $1$2 -f sync=0 -d /mnt/$1/stress.$1.$2 > /tmp/stress.$1
for p in 0 1; do grep -q "^$p/4[0-9]: " /tmp/stress.$1 || { echo "process $p has ended early"; exit 1; }; done
! grep -E ' (5|116)$' /tmp/stress.$1`

var (
	tapPlan  = regexp.MustCompile(`(?m)^1\.\.(\d+)$`)
	tapCheck = regexp.MustCompile(`(?m)^(not )?ok (\d+)(.*)$`)
)

// tap is the result of one file of pjdfstest.
type tap struct {
	// excused counts the failed checks that pjdfstest itself expects to fail on Linux.
	checks, excused int
	failed, lines   []string
}

func runTap(g *Guest, mount, file string) (r tap) {
	g.t.Helper()
	out, _ := g.Try(fmt.Sprintf("mkdir -p %[1]s && cd %[1]s && sh /pjdfstest/tests/%s.t",
		mount+"/"+strings.ReplaceAll(file, "/", "-"), file)) // its status is that of its last command
	for _, m := range tapCheck.FindAllStringSubmatch(out, -1) {
		switch r.checks++; {
		case m[1] == "":
		case strings.HasPrefix(m[3], " # TO"+"DO"):
			r.excused++
		default:
			r.failed, r.lines = append(r.failed, m[2]), append(r.lines, m[0])
		}
	}
	if plan := tapPlan.FindStringSubmatch(out); plan == nil || plan[1] != fmt.Sprint(r.checks) {
		g.t.Fatalf("%s on %s has not run all its checks:\n%s", file, mount, out)
	}
	return r
}

func runPjdfstest(t *testing.T, g *Guest, dir string) {
	paths, err := fs.Glob(os.DirFS(filepath.Join(dir, "tests")), "*/*.t")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no tests in %s: %v", dir, err)
	}
	var files, empty, checks, excused, failed atomic.Int64
	t.Cleanup(func() {
		process.Measured(t, "pjdfstest: %d files, of which %d are for other systems. The others have %d checks: "+
			"%d fail, and %d more that it expects to",
			files.Load(), empty.Load(), checks.Load(), failed.Load(), excused.Load())
	})
	for _, path := range paths {
		file := strings.TrimSuffix(path, ".t")
		t.Run(strings.ReplaceAll(file, "/", "-"), func(t *testing.T) {
			t.Parallel() // they sleep a lot
			r := runTap(g.With(t), "/mnt/1", file)
			files.Add(1)
			if r.checks == 1 && len(r.failed) == 0 {
				empty.Add(1)
				return
			}
			checks.Add(int64(r.checks))
			excused.Add(int64(r.excused))
			failed.Add(int64(len(r.failed)))
			known := pjdfstestKnown[file]
			if len(r.failed) == 0 && known.checks == "" {
				return
			}
			stock := runTap(g.With(t), "/mnt/stock1", file)
			if !slices.Equal(r.failed, stock.failed) || !slices.Equal(r.failed, strings.Fields(known.checks)) {
				t.Fatalf("%v fail with Firn, %v with the stock server, and [%s] are known to:\n%s",
					r.failed, stock.failed, known.checks, strings.Join(r.lines, "\n"))
			}
			t.Logf("%v fail with both servers: %s", r.failed, known.why)
		})
	}
}

// genericScript runs tests of xfstests in two folders of the mount $1. xfstests mounts them itself, with
// the options of $1, and so through its relay. With nosharecache, an unmount drops the client's cache.
const genericScript = `set -e
from=$1; shift
export PATH=/gnu:/bin FSTYP=nfs TEST_DIR=/mnt/test SCRATCH_MNT=/mnt/scratch RESULT_BASE=/tmp/results
mkdir -p $from/test $from/scratch $TEST_DIR $SCRATCH_MNT
source=$(findmnt -no SOURCE $from)
export TEST_DEV=${source}test SCRATCH_DEV=${source}scratch
export NFS_MOUNT_OPTIONS="-o $(findmnt -no FS-OPTIONS $from),nosharecache"
cd /xfstests
while sleep 60 > /dev/null 2>&1; do echo; done & # a test may print nothing for long
trap "kill $!" EXIT
/gnu/timeout 2h ./check "$@"`

// checkGeneric runs tests of xfstests, and returns those that failed and those that declined to run.
func checkGeneric(g *Guest, mount string, tests []string) (failed, declined []string) {
	g.t.Helper()
	out, exit := g.Try("sh /generic " + mount + " generic/" + strings.Join(tests, " generic/"))
	g.t.Logf("on %s:\n%s", mount, out)
	list := func(title string) []string {
		_, rest, _ := strings.Cut(out, "\n"+title+": ")
		line, _, _ := strings.Cut(rest, "\n")
		return strings.Fields(strings.ReplaceAll(line, "generic/", ""))
	}
	failed = list("Failures")
	if len(list("Ran")) != len(tests) || (exit != 0) != (len(failed) > 0) {
		g.t.Fatalf("xfstests has not run all of %v, or has ended with %d", tests, exit)
	}
	return failed, list("Not run")
}

func runGeneric(t *testing.T, g *Guest) {
	tests := strings.Fields(strings.Replace(cmp.Or(*generic, genericTests), "slow", slowGenericTests, 1))
	var allFailed, allDeclined []string
	for some := range slices.Chunk(tests, 15) {
		failed, declined := checkGeneric(g, "/mnt/1", some)
		allFailed, allDeclined = append(allFailed, failed...), append(allDeclined, declined...)
		if len(failed) == 0 {
			continue
		}
		stock, _ := checkGeneric(g, "/mnt/stock1", failed)
		for _, test := range failed {
			switch {
			case !slices.Contains(stock, test):
				t.Errorf("generic/%s fails with Firn, and not with the stock server", test)
			case genericKnown[test] == "":
				t.Errorf("generic/%s fails with both servers, and is not known to", test)
			default:
				t.Logf("generic/%s fails with both servers: %s", test, genericKnown[test])
			}
		}
	}
	if len(allDeclined) > 0 && *generic == "" {
		t.Errorf("%v have declined to run", allDeclined)
	}
	process.Measured(t, "xfstests: %d pass, %v fail, %v have declined to run",
		len(tests)-len(allFailed)-len(allDeclined), allFailed, allDeclined)
}
