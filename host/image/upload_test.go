package image

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// onePart is a cluster with one volume.
type onePart struct {
	api.AdminClient
	volume  *api.Volume
	err     error
	removed bool
}

func (c *onePart) ShowVolume(context.Context, *api.ShowVolumeRequest, ...grpc.CallOption) (*api.Volume, error) {
	return c.volume, c.err
}

func (c *onePart) RemoveVolume(context.Context, *api.RemoveVolumeRequest,
	...grpc.CallOption) (*api.RemoveVolumeResponse, error) {
	c.removed = true
	return nil, nil
}

func TestUploadDeletesOnlyItsOwnVolume(t *testing.T) {
	for name, one := range map[string]struct {
		noted   string
		volume  *api.Volume
		err     error
		removed bool
	}{
		"its own":            {"a", &api.Volume{Id: "a", Unfinished: true, Epoch: 1}, nil, true},
		"just created":       {"", &api.Volume{Id: "a", Unfinished: true}, nil, true},
		"another import's":   {"a", &api.Volume{Id: "b", Unfinished: true}, nil, false},
		"unknown, with data": {"", &api.Volume{Id: "b", Unfinished: true, Epoch: 1}, nil, false},
		"renamed and back":   {"a", &api.Volume{Id: "a"}, nil, false},
		"with a snapshot":    {"a", &api.Volume{Id: "a", Unfinished: true, Snapshots: 1}, nil, false},
		"finished":           {"a", nil, block.NotFound, false},
		"no etcd":            {"a", nil, block.Unavailable, false},
	} {
		c, dir := &onePart{volume: one.volume, err: one.err}, filepath.Join(t.TempDir(), "uploads", "v")
		u := &Uploads{own: Remote{Client: &client.Client{Admin: c}, Reporter: progress.Discard},
			log: slog.New(slog.DiscardHandler)}
		if err := note(dir, one.noted); err != nil {
			t.Fatal(err)
		}
		err := u.undo(t.Context(), dir)
		if _, gone := os.Stat(dir); c.removed != one.removed || (gone == nil) != (name == "no etcd") {
			t.Errorf("%s: removed %v, %v; the note: %v", name, c.removed, err, gone)
		}
	}
}

func FuzzUploadHead(f *testing.F) {
	f.Add([]byte("QFI\xfb"), int64(4))
	f.Add(append([]byte("QFI\xfb\x00\x00\x00\x03"), make([]byte, headBytes)...), int64(1<<20))
	f.Add(make([]byte, headBytes), int64(1<<62))
	f.Fuzz(func(t *testing.T, head []byte, length int64) {
		s, err := openUpload(t.Context(), Upload{Body: io.NopCloser(bytes.NewReader(head)), Bytes: length})
		if err == nil && (s.diskBytes <= 0 || length > 2*s.diskBytes+qcow2Slack+1) {
			t.Errorf("a file of %d bytes passes for a disk of %d", length, s.diskBytes)
		}
	})
}
