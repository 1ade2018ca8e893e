package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// youngBytes is the size of the disks of the part devices.
const youngBytes = 8 << 30

var youngJobs = []job{
	{name: "4 KiB random write, 1 in flight", rw: "randwrite", blockBytes: 4096, depth: 1},
	{name: "4 KiB random write, 32 in flight", rw: "randwrite", blockBytes: 4096, depth: 32},
	{name: "1 MiB write, 4 in flight", rw: "write", blockBytes: 1 << 20, depth: 4},
}

// measureDevices compares a young node in a folder with one on a raw device, by turns.
func measureDevices(ctx context.Context, firn, dir string, o options) (lines []string, err error) {
	device := o.device
	if device == "" {
		if device, err = newLoopDevice(ctx, filepath.Join(dir, "image"), youngBytes); err != nil {
			return nil, fmt.Errorf("a loop device needs root: %w", err)
		}
		defer func() {
			_, left := runTool(context.WithoutCancel(ctx), "losetup", "--detach", device)
			err = errors.Join(err, left)
		}()
	}
	var found struct{ State, Holds string }
	if text, err := runTool(ctx, firn, "disk", "inspect", "--json", device); err != nil {
		return nil, err
	} else if json.Unmarshal([]byte(text), &found) != nil || found.State != "blank" {
		return nil, fmt.Errorf("%s holds %s: give a blank device", device, found.Holds)
	}
	var nodes []*running
	for i, disk := range []string{filepath.Join(dir, "folder"), device} {
		r, err := startFirn(ctx, firn, filepath.Join(dir, fmt.Sprint(i)), "--ssd-size", "0",
			"--disk", fmt.Sprintf("%s=%d", disk, youngBytes))
		if err != nil {
			return nil, err
		}
		defer r.stop()
		if err := r.waitReady(ctx); err != nil {
			return nil, err
		}
		nodes = append(nodes, r)
	}
	lines = []string{"", "### Raw devices", "", "A new node with one replica, from its start through these jobs.", "",
		"| | folder | " + device + " |", "|---|---|---|"}
	for _, j := range youngJobs {
		line := "| " + j.name + ", a second |"
		for _, r := range nodes {
			res, err := runFio(ctx, r.uri, j, o.each)
			if err = errors.Join(err, pass(ctx, time.Second)); err != nil { // idle logs zero their spare segments
				return nil, errors.Join(err, r.died())
			}
			line += fmt.Sprintf(" %.0f |", res.iops)
		}
		lines = append(lines, line)
	}
	folder, noFolder := nodes[0].counters(ctx)
	raw, noRaw := nodes[1].counters(ctx)
	return append(lines, fmt.Sprintf("| bytes of batches | %.0f | %.0f |", folder.batches, raw.batches),
		fmt.Sprintf("| bytes of zeros that the log wrote (aim on a device: 0) | %.0f | **%.0f** |", folder.zeroed,
			raw.zeroed)), errors.Join(noFolder, noRaw)
}

// newLoopDevice returns a blank device, which the caller must detach.
func newLoopDevice(ctx context.Context, image string, bytes int64) (string, error) {
	defer os.Remove(image) // the device keeps it open
	if err := errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, bytes)); err != nil {
		return "", err
	}
	return runTool(ctx, "losetup", "--find", "--show", image)
}
