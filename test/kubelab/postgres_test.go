//go:build suites

package kubelab

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// postgresImage stands in for the official image, with Debian's package. It omits the compiler for queries and
// other large files, since guests unpack slowly.
const postgresImage = `
RUN mkdir /etc/postgresql-common && echo create_main_cluster=false > /etc/postgresql-common/createcluster.conf \
	&& apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends postgresql \
	&& rm -rf /var/lib/apt/lists/* /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/*/libperl* /usr/lib/*/perl \
		/usr/share/perl /usr/share/i18n /usr/share/postgresql/*/man /usr/lib/postgresql/*/lib/bitcode /var/cache/apt
COPY file /start
ENTRYPOINT ["sh", "-e", "/start"]
`

const postgresStart = `
as="setpriv --reuid postgres --regid postgres --clear-groups"
bin=$(echo /usr/lib/postgresql/*/bin)
if [ ! -e "$PGDATA" ]; then
	install -d -o postgres -m 700 "$PGDATA"
	echo "$POSTGRES_PASSWORD" > /tmp/password
	$as $bin/initdb --data-checksums --pwfile /tmp/password --no-sync
	echo host all all all scram-sha-256 >> "$PGDATA/pg_hba.conf"
	sync -f "$PGDATA"
fi
exec $as $bin/postgres -c listen_addresses='*' -c jit=off -c recovery_init_sync_method=syncfs
`

// testPostgreSQL turns off the node of the guide's database while clients commit.
func (c *enrolled) testPostgreSQL(t *testing.T) {
	const clients, commits = 4, 250
	buildImage(t, "postgres:18", "FROM "+baseImage+postgresImage, filepath.Dir(tempFile(t, postgresStart)))

	dying, spare := guests[1], guests[0]
	ns := namespace(t)
	kubectl(t, "cordon", "-l", "kubernetes.io/hostname!="+dying.name)
	t.Cleanup(func() { kubectl(t, "uncordon", "-l", "kubernetes.io/hostname") })
	ns.kubectl("apply", "-f", top+"/deploy/kubernetes/postgres.yaml")
	volume := ns.bound("postgres")
	if n := c.volume(t, volume).Replicas; n != 3 {
		t.Fatalf("the database has %d replicas", n)
	}
	var address string
	psql := func(args ...string) []string {
		return append(args, "-XAtq", "-v", "ON_ERROR_STOP=1",
			"postgres://postgres:change-me@"+address+"?connect_timeout=30")
	}
	awaitOn := func(n *node) {
		ns.await("pods", "{.items[*].spec.nodeName}", n.name)
		ns.ready("postgres-0")
		address = ns.get("pod/postgres-0", "{.status.podIP}")
		until(t, "PostgreSQL on "+n.name, func() bool {
			return process.Try(t, "psql", psql("-c", "select")...).Exit == 0
		})
	}
	awaitOn(dying)
	kubectl(t, "uncordon", spare.name)
	process.Run(t, "psql", psql("-c", "create extension amcheck; create table rows (id uuid primary key, filler text)")...)

	// psql prints an id only after its transaction has committed.
	load := tempFile(t, `insert into rows values (gen_random_uuid(), repeat('x', 1000)) returning id \watch 0.001`)
	var running []*process.Process
	for range clients {
		running = append(running, process.Launch(t, "psql", psql("-f", load)...))
	}
	for _, p := range running {
		until(t, "commits", func() bool { return len(strings.Fields(p.Stdout.String())) >= commits })
	}
	dying.powerOff(t)
	dying.awaitReady(t, false)
	var committed []string
	for _, p := range running {
		p.Kill()
		committed = append(committed, strings.Fields(p.Stdout.String())...)
	}

	start := time.Now()
	untaint := dying.outOfService(t)
	c.awaitGrant(t, volume, spare)
	moved := time.Since(start)
	awaitOn(spare)
	process.Measured(t, "PostgreSQL, %d commits: volume moved %.0f s after the taint, answers after %.0f s",
		len(committed), moved.Seconds(), time.Since(start).Seconds())
	found := process.Run(t, "psql", psql("-c", "select id from rows")...)
	lost := slices.DeleteFunc(committed, func(id string) bool { return strings.Contains(found, id) })
	if len(lost) > 0 {
		t.Errorf("%d acknowledged commits are lost, such as %s", len(lost), lost[0])
	}
	damage := process.Run(t, "psql", psql("-c", "select bt_index_parent_check('rows_pkey', true)",
		"-c", "select * from verify_heapam('rows')")...)
	if strings.TrimSpace(damage) != "" {
		t.Errorf("amcheck finds damage:\n%s", damage)
	}
	dying.powerOn(t)
	untaint()
}
