package notify

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/vfs"
)

const (
	copyName     = "notify.json"
	maxCopyBytes = 2 * meta.MaxChannels * meta.MaxValueBytes
)

// diskCopy is the file with which a gateway can notify after a start without etcd. Without channels there is none.
type diskCopy struct {
	log     *slog.Logger
	dir     string
	saved   []byte
	failing bool
}

type copyRecord struct {
	Cluster  string          `json:"cluster"`
	Channels []copiedChannel `json:"channels"`
}

type copiedChannel struct {
	meta.Channel
	Own meta.Outbox `json:"own"`
}

func (d *diskCopy) load() (cluster string, channels []*channel) {
	var r copyRecord
	var err error
	if d.saved, err = vfs.ReadFile(vfs.NewOS(), filepath.Join(d.dir, copyName), maxCopyBytes); err == nil {
		err = json.Unmarshal(d.saved, &r)
	}
	if err != nil {
		if !errors.Is(err, fs.ErrNotExist) {
			d.log.Warn("cannot read the copy of the channels; nothing is sent until etcd answers",
				"folder", d.dir, "err", err)
		}
		return "", nil
	}
	for _, c := range r.Channels {
		channels = append(channels, &channel{ChannelState: meta.ChannelState{Channel: c.Channel}, own: c.Own})
	}
	return r.Cluster, channels
}

// save writes the file if it has changed. A disk that is full must not keep anybody from hearing of it.
func (d *diskCopy) save(cluster string, channels []*channel) {
	r := copyRecord{Cluster: cluster}
	for _, c := range channels {
		r.Channels = append(r.Channels, copiedChannel{c.Channel, c.own})
	}
	text, err := json.Marshal(r)
	switch {
	case err != nil:
	case bytes.Equal(text, d.saved) || len(channels)+len(d.saved) == 0:
		return
	case len(channels) == 0:
		text, err = nil, Forget(d.dir)
	default:
		err = vfs.WriteFileAtomic(vfs.NewOS(), filepath.Join(d.dir, copyName), text)
	}
	if err == nil {
		d.saved = text
	} else if !d.failing {
		d.log.Warn("cannot write the copy of the channels; it is tried until it works", "folder", d.dir, "err", err)
	}
	d.failing = err != nil
}

// Forget removes the copy of the channels, with their secrets, from a gateway's folder.
func Forget(dir string) error {
	if err := vfs.NewOS().Remove(filepath.Join(dir, copyName)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
