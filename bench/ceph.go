package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

var cephServer = server{"ceph 3 replicas", 0, startCeph}

// cephImage stands in for a URI of NBD. It makes fio use Ceph's own client.
const cephImage = "rbd:rbd/bench"

// measureCeph runs the jobs of measureVolumes on a Ceph image with three replicas. To compare Ceph with Firn,
// measure both in one run.
func measureCeph(ctx context.Context, _, dir string, o options) ([]string, error) {
	rows, err := measureAll(ctx, []server{cephServer}, dir, o)
	if err != nil {
		return nil, err
	}
	var lines []string
	p := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	p("\n### Ceph\n")
	p("One monitor, one manager and three OSDs (BlueStore) on loopback, three replicas, no cache in the client. fio uses its `rbd` engine.")
	tables(rows, p)
	return lines, nil
}

// ceph is a cluster that is being started.
type ceph struct{ parts []*running }

const (
	cephGroups = 32 // placement groups of the image's pool
	// cephReady limits the wait for the placement groups to become clean.
	cephReady = 3 * time.Minute
)

func startCeph(ctx context.Context, dir string) (r *running, err error) {
	ports, err := freePorts(2)
	if err != nil {
		return nil, err
	}
	c := &ceph{}
	conf := filepath.Join(dir, "ceph.conf")
	if err := os.Setenv("CEPH_CONF", conf); err != nil { // all programs of Ceph read it
		return nil, err
	}
	defer func() {
		if err != nil {
			for i := len(c.parts) - 1; i >= 0; i-- {
				c.parts[i].stop()
			}
		}
	}()
	id, err := os.ReadFile("/proc/sys/kernel/random/uuid")
	if err != nil {
		return nil, err
	}
	fsid, monitor := strings.TrimSpace(string(id)), fmt.Sprintf("[v2:%s,v1:%s]", at(ports[0]), at(ports[1]))
	if err := os.WriteFile(conf, []byte(fmt.Sprintf(`[global]
fsid = %[1]s
mon_host = %[2]s
public_addr = 127.0.0.1
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
osd_pool_default_size = 3
osd_pool_default_min_size = 2
osd_crush_chooseleaf_type = 0
osd_pool_default_pg_autoscale_mode = off
osd_objectstore = bluestore
bluestore_block_size = %[3]d
run_dir = %[4]s
admin_socket = %[4]s/$name.$pid
log_file = %[4]s/$name.log
mon_data = %[4]s/mon
mgr_data = %[4]s/mgr
osd_data = %[4]s/osd$id
rbd_cache = false
`, fsid, monitor, 8*volumeBytes, dir)), 0o600); err != nil {
		return nil, err
	}
	for _, f := range []string{"mon", "mgr", "osd0", "osd1", "osd2"} {
		if err := os.MkdirAll(filepath.Join(dir, f), 0o700); err != nil {
			return nil, err
		}
	}
	monmap := filepath.Join(dir, "monmap")
	if err := c.run(ctx, "monmaptool", "--create", "--fsid", fsid, "--addv", "a", monitor, monmap); err != nil {
		return nil, err
	}
	if err := c.run(ctx, "ceph-mon", "-i", "a", "--mkfs", "--monmap", monmap); err != nil {
		return nil, err
	}
	if err := c.serve(ctx, ports[0], "ceph-mon", "a"); err != nil {
		return nil, err
	}
	if err := c.serve(ctx, 0, "ceph-mgr", "x"); err != nil {
		return nil, err
	}
	for i := range 3 {
		n := strconv.Itoa(i)
		if id, err = os.ReadFile("/proc/sys/kernel/random/uuid"); err != nil {
			return nil, err
		}
		osd := strings.TrimSpace(string(id))
		if err := c.run(ctx, "ceph", "osd", "new", osd, n); err != nil {
			return nil, err
		}
		if err := c.run(ctx, "ceph-osd", "-i", n, "--mkfs", "--osd-uuid", osd); err != nil {
			return nil, err
		}
		if err := c.serve(ctx, 0, "ceph-osd", n); err != nil {
			return nil, err
		}
		if err := c.run(ctx, "ceph", "osd", "crush", "add", "osd."+n, "1.0", "root=default", "host=h"+n); err != nil {
			return nil, err
		}
	}
	groups := strconv.Itoa(cephGroups)
	if err := c.run(ctx, "ceph", "osd", "pool", "create", "rbd", groups, groups); err != nil {
		return nil, err
	}
	if err := c.run(ctx, "ceph", "osd", "pool", "application", "enable", "rbd", "rbd"); err != nil {
		return nil, err
	}
	if err := c.clean(ctx); err != nil {
		return nil, err
	}
	if err := c.run(ctx, "rbd", "create", "bench", "--size", strconv.Itoa(volumeBytes>>20)); err != nil {
		return nil, err
	}
	r = c.parts[0]
	r.uri, r.others = cephImage, c.parts[1:]
	return r, nil
}

// run runs a command and waits for it to exit.
func (c *ceph) run(ctx context.Context, program string, args ...string) error {
	_, err := c.output(ctx, program, args...)
	return err
}

func (c *ceph) output(ctx context.Context, program string, args ...string) (string, error) {
	out, err := exec.CommandContext(ctx, program, args...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s %s (apt-get install -y ceph): %w\n%s", program, strings.Join(args, " "),
			err, out)
	}
	return string(out), nil
}

// serve starts a daemon. If port is not 0, serve waits until the daemon accepts connections on it.
func (c *ceph) serve(ctx context.Context, port int, program, id string) error {
	r, err := launch(ctx, at(port), program, "-f", "-i", id)
	if err != nil {
		return err
	}
	c.parts = append(c.parts, r)
	if port == 0 {
		return nil
	}
	return r.waitReady(ctx)
}

// clean waits until all placement groups are active and clean, including those of the manager's own pool.
func (c *ceph) clean(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, cephReady)
	defer cancel()
	for {
		out, err := c.output(ctx, "ceph", "pg", "stat")
		if err != nil {
			return err
		}
		all, states, _ := strings.Cut(out, " pgs: ")
		if n, err := strconv.Atoi(all); err == nil && n >= cephGroups && strings.HasPrefix(states, all+" active+clean;") {
			return nil
		}
		if err := pass(ctx, time.Second); err != nil {
			return fmt.Errorf("placement groups are not clean: %w: %s", err, out)
		}
	}
}
