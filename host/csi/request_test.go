package csi

import (
	"context"
	"log/slog"
	"strings"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
)

func TestNames(t *testing.T) {
	seen := map[string]string{}
	for _, name := range []string{"pvc-0b5e2a9c-0f6d-4c1c-9c55-3f3f4a3f1d10", "a", "A", "b/../c", "ä", strings.Repeat("x", 63),
		strings.Repeat("x", 64), strings.Repeat("x", 128), "..", " "} {
		got := nameFor(name)
		if err := meta.CheckVolumeName(got); err != nil {
			t.Errorf("%q: %v", name, err)
		}
		if other, taken := seen[strings.ToLower(got)]; taken {
			t.Errorf("%q and %q are both %s", name, other, got)
		}
		seen[strings.ToLower(got)] = name
	}
	if name := "pvc-0b5e2a9c-0f6d-4c1c-9c55-3f3f4a3f1d10"; nameFor(name) != name {
		t.Errorf("%s became %s", name, nameFor(name))
	}
}

func TestSizes(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct{ required, limit, least, want int64 }{
		{0, 0, 0, 1 << 30},
		{0, 5*mib + 1, 0, 5 * mib},
		{1, 0, 0, mib},
		{mib + 1, 0, 0, 2 * mib},
		{mib + 1, 2*mib - 1, 0, 0}, // nothing fits
		{0, 100, 0, 0},
		{mib, 0, 4 * mib, 4 * mib}, // volumes never shrink
		{mib, 3 * mib, 4 * mib, 0},
		{3 * mib, 2 * mib, 0, 0},
		{-1, 0, 0, 0},
		{0, -1, 0, 0},
		{1<<63 - 1, 0, 0, 0},
		{meta.MaxVolumeBytes, 0, 0, meta.MaxVolumeBytes},
	} {
		got, err := sizeFor(&csi.CapacityRange{RequiredBytes: c.required, LimitBytes: c.limit}, c.least)
		if got != c.want || (err == nil) != (c.want > 0) ||
			err != nil && status.Code(api.ToStatus(err)) != codes.OutOfRange {
			t.Errorf("%d to %d, at least %d: %d, %v; want %d", c.required, c.limit, c.least, got, err, c.want)
		}
	}
}

// TestBadRequests: errors have the code that CSI wants, and say what to do.
func TestBadRequests(t *testing.T) {
	nobody := accepttest.Refusing(t)
	d, _ := startDriver(t, nobody)
	for _, c := range []struct {
		change func(r *csi.CreateVolumeRequest)
		code   codes.Code
		text   string
	}{
		{func(r *csi.CreateVolumeRequest) {}, codes.Unavailable, "start `firn up` or `firn gateway`"},
		{func(r *csi.CreateVolumeRequest) { r.Name = "" }, codes.InvalidArgument, "no name"},
		{func(r *csi.CreateVolumeRequest) { r.Parameters = map[string]string{"colour": "blue"} },
			codes.InvalidArgument,
			`unknown parameter "colour": a StorageClass can have backup-policy, bandwidth, block-size, encrypted, iops, quota, replicas, tier`},
		{func(r *csi.CreateVolumeRequest) { r.Parameters = map[string]string{"replicas": "many"} },
			codes.InvalidArgument, "a whole number is needed"},
		{func(r *csi.CreateVolumeRequest) { r.Parameters = map[string]string{"csi.storage.k8s.io/pvc/name": "x"} },
			codes.Unavailable, "no answer"},
		{func(r *csi.CreateVolumeRequest) { r.CapacityRange = &csi.CapacityRange{LimitBytes: 10} }, codes.OutOfRange,
			"whole MiB"},
		{func(r *csi.CreateVolumeRequest) {
			r.VolumeCapabilities[0] = &csi.VolumeCapability{AccessType: writer.AccessType,
				AccessMode: &csi.VolumeCapability_AccessMode{
					Mode: csi.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER}}
		}, codes.InvalidArgument, "request ReadWriteOnce"},
		{func(r *csi.CreateVolumeRequest) {
			r.VolumeCapabilities[0] = &csi.VolumeCapability{AccessMode: writer.AccessMode,
				AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{FsType: "ntfs"}}}
		}, codes.InvalidArgument, "use ext4"},
		{func(r *csi.CreateVolumeRequest) {
			r.AccessibilityRequirements = &csi.TopologyRequirement{Requisite: []*csi.Topology{
				{Segments: map[string]string{"csi.firn.io/zone": "b"}}}}
		}, codes.ResourceExhausted, "in zone a only"},
	} {
		r := &csi.CreateVolumeRequest{Name: "v", VolumeCapabilities: []*csi.VolumeCapability{writer}}
		c.change(r)
		_, err := d.controller.CreateVolume(t.Context(), r)
		if err = api.ToStatus(err); status.Code(err) != c.code || !strings.Contains(err.Error(), c.text) {
			t.Errorf("%v; want %v, %q", err, c.code, c.text)
		}
	}
}

// TestCodes: a machine or cluster that lacks something is no driver that lacks a call.
func TestCodes(t *testing.T) {
	d := &driver{log: slog.New(slog.DiscardHandler)}
	for err, want := range map[error]codes.Code{
		block.Errorf(block.Unsupported, "this kernel has no NBD driver"): codes.FailedPrecondition,
		block.Errorf(block.NotFound, "no volume"):                        codes.NotFound,
		status.Error(codes.Unimplemented, "no such call"):                codes.Unimplemented,
		status.Error(codes.Aborted, "busy"):                              codes.Aborted,
	} {
		_, got := d.respond(t.Context(), nil, &grpc.UnaryServerInfo{},
			func(context.Context, any) (any, error) { return nil, err })
		if status.Code(got) != want || !strings.Contains(got.Error(), status.Convert(err).Message()) {
			t.Errorf("%v became %v", err, got)
		}
	}
}

// TestCallsDoNotOverlap: Kubernetes repeats a call that takes long, and must not disturb the first one.
func TestCallsDoNotOverlap(t *testing.T) {
	d := &driver{busy: map[string]bool{}}
	end, err := d.begin("volume v")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := d.begin("volume v"); status.Code(err) != codes.Aborted {
		t.Errorf("a second call: %v", err)
	}
	end()
	if _, err := d.begin("volume v"); err != nil {
		t.Errorf("after the first call: %v", err)
	}
}
