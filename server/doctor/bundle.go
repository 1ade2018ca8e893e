package doctor

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

const (
	// maxPartBytes bounds each file of a bundle, and bundleTime the time to gather them.
	maxPartBytes = 32 << 20
	bundleTime   = 30 * time.Second
	// maxListed bounds the lines of the log and the entries of each list, except for the volumes.
	maxListed = 5000
)

const bundleNote = `Written by "firn doctor --bundle" of firn %s at %s.

It has no data of volumes, and no keys, tokens or passwords. It does have the names of volumes,
users, hosts and buckets, and addresses: look through it before you publish it.

`

// part is a file of a bundle. Only what a part asks for by name gets in: no folder is copied.
type part struct {
	name string
	read func(context.Context) ([]byte, error)
}

// Bundle writes an archive for a bug report to a new file, and returns its name. An empty path chooses one. What
// cannot be gathered is noted in the archive, and is no error.
func Bundle(ctx context.Context, cfg Config, r Report, path string, show progress.Reporter) (string, error) {
	p, err := newPatient(cfg)
	if err != nil {
		return "", err
	}
	parts := append(p.machineParts(), part{"doctor.json",
		func(context.Context) ([]byte, error) { return json.MarshalIndent(r, "", "  ") }})
	if c, err := cfg.Connect(""); err == nil {
		defer c.Close()
		parts = append(parts, clusterParts(c)...)
	} else {
		parts = append(parts, part{"cluster", func(context.Context) ([]byte, error) { return nil, err }})
	}
	path = cmp.Or(path, p.now().UTC().Format("firn-bundle-20060102-150405.tar.gz"))
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return "", block.Errorf(block.Invalid, "cannot write the bundle (%v): name a new file after --bundle", err)
	}
	err = show.Waiting(ctx, "writing the bundle", func(ctx context.Context) error { return p.pack(ctx, file, parts) })
	if err = cmp.Or(err, file.Sync(), file.Close()); err != nil {
		os.Remove(path)
		return "", err
	}
	return path, nil
}

// gather reads a part. As in examine, the goroutine of one that hangs on a broken disk stays until the process ends.
func (p part) gather(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, bundleTime)
	defer cancel()
	var text []byte
	done := make(chan error, 1)
	go func() {
		var err error
		text, err = p.read(ctx)
		done <- err
	}()
	select {
	case err := <-done:
		return text, err
	case <-ctx.Done():
		return nil, fmt.Errorf("no answer within %v", bundleTime)
	}
}

func (p *checkSubject) pack(ctx context.Context, w io.Writer, parts []part) error {
	texts, problems := make([][]byte, len(parts)), make([]error, len(parts))
	var running sync.WaitGroup
	for i := range parts {
		running.Go(func() { texts[i], problems[i] = parts[i].gather(ctx) })
	}
	if running.Wait(); ctx.Err() != nil {
		return block.Errorf(block.Canceled, "interrupted")
	}
	zipped, now := gzip.NewWriter(w), p.now().UTC().Truncate(time.Second)
	archive := tar.NewWriter(zipped)
	add := func(name string, text []byte) error {
		text = redact(text, os.Environ())
		err := archive.WriteHeader(&tar.Header{Name: "firn-bundle/" + name, Mode: 0o600, Size: int64(len(text)),
			ModTime: now})
		if err == nil {
			_, err = archive.Write(text)
		}
		return err
	}
	note := fmt.Appendf(nil, bundleNote, p.Version, now.Format(time.RFC3339))
	for i, text := range texts {
		if len(text) >= maxPartBytes { // at the end of a line, since half of a secret would not be recognized
			text = text[:bytes.LastIndexByte(text[:maxPartBytes], '\n')+1]
			note = fmt.Appendf(note, "%s is cut short\n", parts[i].name)
		}
		if problems[i] != nil {
			note = fmt.Appendf(note, "%s is missing: %v\n", parts[i].name, problems[i])
		} else if err := add(parts[i].name, text); err != nil {
			return err
		}
	}
	return cmp.Or(add("README.txt", note), archive.Close(), zipped.Close())
}
