//go:build system || long

package guest

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// postgresHost runs PostgreSQL's programs on the host, in a folder of their own.
type postgresHost struct {
	t        *testing.T
	bin, dir string
}

// run runs a script in the folder, and returns its output. PostgreSQL refuses to run as root.
func (h postgresHost) run(script string, args ...string) string {
	h.t.Helper()
	command := append([]string{"env", "-C", h.dir, "LC_ALL=C", "PATH=" + h.bin + ":/usr/bin:/bin", "sh", "-ec", script, "sh"},
		args...)
	if os.Geteuid() == 0 {
		process.Run(h.t, "chown", "-R", "nobody", h.dir)
		command = append([]string{"setpriv", "--reuid", "nobody"}, command...)
	}
	return process.Run(h.t, command[0], command[1:]...)
}

// postgresSettings keep little in memory, so that pages of tables are written all the time, too.
const postgresSettings = `shared_buffers = 1MB
max_wal_size = 8MB
min_wal_size = 2MB
max_connections = 10
listen_addresses = ''
unix_socket_directories = '/tmp'
jit = off
`

// postgresChecks compare indexes with their tables, and count the transactions if all of them are whole.
const postgresChecks = `select bt_index_check(indexrelid, true) from pg_index where indrelid::regclass::text like 'pgbench%'
select count(*) as whole from pgbench_history having sum(delta) = all (array[(select sum(abalance) from pgbench_accounts), ` +
	`(select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches)])
`

// TestSnapshotsOfADatabase takes snapshots while pgbench uses a PostgreSQL in the guest. Each must pass
// fsck, and recover to a database with all transactions that were committed before, and none in part.
func TestSnapshotsOfADatabase(t *testing.T) {
	versions, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres") // the pattern is valid
	if len(versions) == 0 {
		t.Fatal("PostgreSQL is missing: apt-get install postgresql")
	}
	bin := filepath.Dir(versions[0])
	dir, err := os.MkdirTemp("", "firn-postgres-") // others cannot enter a t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	host := postgresHost{t, bin, dir}
	host.run(`initdb -D root/db -U postgres -A trust --data-checksums --wal-segsize 1 --no-sync
printf %s "$1" > root/db/postgresql.conf
trap 'pg_ctl -D root/db stop' EXIT
pg_ctl -D root/db -l log -o "-k $PWD -F" start
export PGHOST=$PWD PGUSER=postgres
pgbench -iq postgres
psql -c 'create extension amcheck'`, postgresSettings)
	image := filepath.Join(t.TempDir(), "image")
	process.Run(t, "mkfs.ext4", "-q", "-d", filepath.Join(dir, "root"), image, "256M")
	server := process.Up(t, t.TempDir())
	server.Command("volume", "import", image, "db")

	cfg := Config{MemoryMiB: 768, CPUs: 1, Modules: []string{"nbd"},
		Files: map[string]string{"/bin/firn": process.Firn},
		Texts: map[string]string{"/etc/passwd": "root:x:0:0::/root:/bin/sh\npostgres:x:70:0::/tmp:/bin/sh\n"}}
	share := strings.Replace(filepath.Dir(bin), "/lib/", "/share/", 1)
	for _, file := range []string{bin + "/postgres", bin + "/psql", bin + "/pgbench", filepath.Dir(bin) + "/lib/plpgsql.so",
		share + "/timezonesets/Default", "/usr/share/zoneinfo/GMT"} {
		cfg.Files[file] = file
	}
	g := Boot(t, cfg)
	g.Run("firn attach --gateway " + inGuest(server.NBD) + " db && mount /dev/firn/db /mnt && chown -R postgres /mnt/db && chmod 1777 /dev/shm")
	g.Start("su postgres -c '" + bin + "/postgres -D /mnt/db'").Await("ready to accept connections")
	client := "PGHOST=/tmp PGUSER=postgres " + bin
	committed := func() int {
		out := g.Run(client + "/psql -Atc 'select count(*) from pgbench_history'")
		n, err := strconv.Atoi(strings.TrimSpace(out))
		if err != nil {
			t.Fatal(out)
		}
		return n
	}
	load := g.Start(client + "/pgbench -n -c 3 -T 3600")
	type bounds struct{ before, after int }
	var taken [4]bounds
	last := 0
	for s := range taken {
		process.Until(t, "more transactions", func() bool {
			if load.Ended() {
				t.Fatalf("pgbench has ended: %s", load.Output())
			}
			taken[s].before = committed()
			return taken[s].before >= last+50
		})
		if s%2 == 1 {
			g.Start(client + "/psql -c '\\echo begun' -c checkpoint").Await("begun")
		}
		server.Command("snapshot", "create", fmt.Sprint("db@", s))
		last = committed()
		taken[s].after = last + 3 // each client may have one that is durable, and not yet visible
	}
	g.Kill()

	for s, want := range taken {
		process.Run(t, "nbdcopy", server.URI(fmt.Sprint("db@", s)), image)
		process.Run(t, "e2fsck", "-p", "-E", "journal_only", image)
		// The totals of free blocks and inodes are not in the journal. e2fsck corrects them, and exits with 0.
		process.Run(t, "e2fsck", "-fn", image)
		host.run("rm -rf db")
		process.Run(t, "debugfs", "-R", "rdump /db "+dir, image)
		out := host.run(`rm db/postmaster.pid
printf %s "$1" | postgres --single -F -D db -c exit_on_error=on -c log_min_messages=log postgres 2>&1
pg_checksums -c -D db`, postgresChecks)
		whole := regexp.MustCompile(`whole = "(\d+)"`).FindStringSubmatch(out)
		if whole == nil || !strings.Contains(out, "redo starts") {
			t.Fatalf("snapshot %d was not recovered, or its balances differ:\n%s", s, out)
		}
		n, _ := strconv.Atoi(whole[1]) // digits
		t.Logf("snapshot %d has %d transactions, of %d to %d", s, n, want.before, want.after)
		if n < want.before || n > want.after {
			t.Errorf("snapshot %d is not of its moment", s)
		}
	}
}
