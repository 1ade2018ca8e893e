//go:build suites

package kubelab

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"firn.io/firn/test/process"
)

// hostIP is the address of the control plane and of the tests. The three that follow it are theirs too.
const hostIP = "10.77.0.1"

var (
	keep = flag.Bool("keep", false, "run no tests, but keep a cluster in the new folder $FIRN_LAB until interrupted")

	top, _  = filepath.Abs("../..")
	scripts = filepath.Join(top, "test/kubelab/scripts")
	// lab is the folder with the cluster's files and logs.
	lab = os.Getenv("FIRN_LAB")
	// firnImage is the driver's image, made from this source.
	firnImage = os.Getenv("FIRN_LAB_IMAGE")
)

// TestMain builds what needs the network, and then runs this program twice in the lab's namespaces:
// once to hold the cluster, and once for the tests.
func TestMain(m *testing.M) {
	flag.Parse()
	process.Firn = os.Getenv("FIRN_LAB_FIRN")
	var err error
	switch os.Getenv("FIRN_LAB_ROLE") {
	case "tests":
		os.Exit(m.Run())
	case "cluster":
		err = holdCluster()
	default:
		err = runLab()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "kubelab:", err)
		os.Exit(1)
	}
}

func runLab() (err error) {
	if os.Geteuid() != 0 {
		return errors.New("the cluster needs namespaces and mounts: run this as root")
	}
	if lab != "" && !filepath.IsAbs(lab) {
		return fmt.Errorf("FIRN_LAB is %s: give an absolute path", lab)
	}
	os.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin")
	os.Setenv("CGO_ENABLED", "0")
	if _, err := output("docker", "info"); err != nil {
		return fmt.Errorf("the images are built with Docker: start its engine: %w", err)
	}
	scratch, err := os.MkdirTemp("", "firn-lab-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(scratch)
	if err := buildFirn(scratch); err != nil {
		return err
	}
	if lab != "" && !*keep {
		return runTests(context.Background())
	}
	if lab == "" {
		lab = scratch + "-cluster"
	}
	if err := os.Mkdir(lab, 0o700); err != nil {
		return err
	}
	defer func() { removeLab(err != nil) }()
	if err := buildLab(); err != nil {
		return err
	}
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	stop, err := startCluster(ctx)
	if err != nil {
		return err
	}
	defer stop()
	if *keep {
		progress("ready; try %s/enter kubectl get nodes", lab)
		<-ctx.Done()
		return nil
	}
	return runTests(ctx)
}

func removeLab(keepLogs bool) {
	if !keepLogs {
		os.RemoveAll(lab)
		return
	}
	files, _ := os.ReadDir(lab)
	for _, f := range files {
		if f.Name() != "logs" {
			os.RemoveAll(filepath.Join(lab, f.Name()))
		}
	}
	progress("the logs are in %s/logs", lab)
}

// startCluster returns when all nodes are ready. Every process and mount of the cluster ends with its
// namespaces, and those end with this process.
func startCluster(ctx context.Context) (stop func(), err error) {
	progress("starting the cluster")
	ready, signalReady, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer ready.Close()
	// The shell is there to reap orphans.
	cmd := exec.CommandContext(ctx, "unshare", "--net", "--pid", "--mount-proc", "--kill-child",
		"sh", "-c", `"$0"; exit`, os.Args[0])
	cmd.Env = append(os.Environ(), "FIRN_LAB_ROLE=cluster", "FIRN_LAB="+lab, "FIRN_LAB_IMAGE="+firnImage)
	cmd.Stdout, cmd.Stderr = signalReady, os.Stderr
	cluster, err := process.Start(cmd)
	signalReady.Close()
	if err != nil {
		return nil, err
	}
	stop = func() {
		cluster.Kill()
		if _, err := output(scripts+"/cgroups", "remove", lab); err != nil {
			progress("%v", err)
		}
	}
	err = os.WriteFile(lab+"/enter", fmt.Appendf(nil, `#!/bin/sh
lab=%q ns=/proc/%d/ns
export PATH="$lab/bin:$PATH" KUBECONFIG="$lab/admin.conf" KUBECACHEDIR="$lab/cache" FIRN_PROFILE=none
export NO_PROXY='*' no_proxy='*'
exec nsenter --net=$ns/net --mount=$ns/mnt --pid=$ns/pid_for_children env -C "$PWD" setpriv --pdeathsig KILL "$@"
`, lab, cluster.PID()), 0o755)
	if err == nil && !bufio.NewScanner(ready).Scan() {
		err = errors.New("the cluster did not start")
	}
	if err != nil {
		stop()
		return nil, err
	}
	return stop, nil
}

// holdCluster starts the cluster, prints a line, and serves images and names until it is killed.
func holdCluster() error {
	images, err := net.Listen("tcp4", ":5000")
	if err != nil {
		return err
	}
	names, err := net.ListenPacket("udp4", ":53")
	if err != nil {
		return err
	}
	failed := make(chan error, 2)
	go func() { failed <- http.Serve(images, http.HandlerFunc(serveImages)) }()
	go func() { failed <- serveNames(names) }()
	registrar, err := sidecarImage("csi-node-driver-registrar")
	if err != nil {
		return err
	}
	start := exec.Command(scripts+"/cluster", busybox, firnImage, registrar)
	start.Dir, start.Stdout, start.Stderr = lab, os.Stderr, os.Stderr
	if err := start.Run(); err != nil {
		return fmt.Errorf("%s: %w", start.Path, err)
	}
	fmt.Println("ready")
	return <-failed
}

// runTests takes turns with other runs, since a cluster has room for one installation of the chart.
func runTests(ctx context.Context) error {
	if _, err := output(lab+"/enter", "true"); err != nil {
		return fmt.Errorf("no cluster runs in %s: unset FIRN_LAB, or start one with KEEP=1: %w", lab, err)
	}
	progress("waiting until no other tests use the cluster")
	turn, err := lockFile(lab + "/lock")
	if err != nil {
		return err
	}
	defer turn.Close()
	if firnImage, err = addDriverImage(process.Firn); err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, lab+"/enter", os.Args...)
	cmd.Env = append(os.Environ(), "FIRN_LAB_ROLE=tests", "FIRN_LAB="+lab, "FIRN_LAB_IMAGE="+firnImage,
		"FIRN_LAB_FIRN="+process.Firn)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	tests, err := process.Start(cmd)
	if err != nil {
		return err
	}
	<-tests.Ended()
	if !cmd.ProcessState.Success() {
		return errors.New("the tests failed")
	}
	return nil
}

// lockFile waits for the file's lock, which lasts until the file is closed.
func lockFile(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

func progress(format string, args ...any) {
	fmt.Printf("%s %s\n", time.Now().Format(time.TimeOnly), fmt.Sprintf(format, args...))
}

// output is like process.Run, for the time before and after the tests.
func output(program string, args ...string) (string, error) {
	var complaints strings.Builder
	cmd := exec.Command(program, args...)
	cmd.Stderr = &complaints
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s%s", cmd, err, out, &complaints)
	}
	return strings.TrimSpace(string(out)), nil
}
