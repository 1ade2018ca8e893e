package doctor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/server"
)

const (
	// slowSync is the sync latency that users begin to notice: each write waits for at least one sync.
	slowSync = 10 * time.Millisecond
	// deadSync is the sync latency at which leadership moves away from a disk (L8).
	deadSync = 500 * time.Millisecond
	// A measurement ends after a fixed number of writes (syncs) or after syncTime, whichever comes first.
	syncs    = 32
	syncTime = time.Second
	syncSize = 4096
)

// existing returns dir if it exists, and otherwise its nearest parent that does.
func existing(dir string) string {
	dir, err := filepath.Abs(dir)
	for ; err == nil && !exists(dir) && dir != "/"; dir = filepath.Dir(dir) {
	}
	return dir
}

func checkDisks(ctx context.Context, p *checkSubject) (out []Finding) {
	for _, dir := range p.dirs {
		if ctx.Err() != nil {
			break
		}
		out = append(out, p.disk(dir))
	}
	for _, name := range p.devices {
		out = append(out, checkDevice(name, p.Notes))
	}
	return out
}

func (p *checkSubject) disk(dir string) Finding {
	at := existing(dir)
	kind := p.fileSystem(at)
	took, err := p.syncTime(at)
	switch {
	case errors.Is(err, os.ErrPermission):
		return Finding{State: Fail, What: fmt.Sprintf("%s: this user may not write there", dir),
			Remedy: "sudo install -d -o " + fmt.Sprint(os.Getuid()) + " " + textfmt.Quote(dir)}
	case err != nil:
		return Finding{State: Fail, What: fmt.Sprintf("%s: %v", dir, err),
			Remedy: "name a folder on another disk, and look at this one with `sudo dmesg | tail`"}
	}
	where := dir
	if !exists(dir) {
		where += ", which is missing and would be in " + at
	}
	text := fmt.Sprintf("%s (%s): a sync takes %v", where, kind, took.Round(10*time.Microsecond))
	const elsewhere = "name a folder on an SSD with power-loss protection; `iostat -x 1` shows who else uses this disk"
	switch {
	case took >= deadSync:
		return Finding{State: Fail, What: text + "; groups keep no leader on such a disk", Remedy: elsewhere}
	case unlasting[kind] != "":
		return Finding{State: Warn, What: text + "; " + unlasting[kind],
			Remedy: "name a folder on a local disk: `findmnt -t ext4,xfs` lists some"}
	case took >= slowSync:
		return Finding{State: Warn, What: text + ", and every write waits for that", Remedy: elsewhere}
	}
	return Finding{State: OK, What: text}
}

// unlasting maps file system types to the reason why data on them are not durable.
var unlasting = map[string]string{
	"tmpfs":   "it is in memory, and empty after a restart",
	"ramfs":   "it is in memory, and empty after a restart",
	"overlay": "it belongs to a container, and goes with it",
	"nfs":     network, "nfs4": network, "cifs": network, "smb3": network, "9p": network, "virtiofs": network,
	"ceph": network,
}

const network = "it is a network file system, which may hang, or lose what was synced"

// syncTime returns the median time that a small write takes to become durable in dir.
func (p *checkSubject) syncTime(dir string) (time.Duration, error) {
	f, err := os.CreateTemp(dir, ".firn-doctor-")
	if err != nil {
		return 0, err
	}
	defer f.Close()
	// From here on the file has no name, and is gone when this process ends.
	if err := os.Remove(f.Name()); err != nil {
		return 0, err
	}
	// Allocate the space first, as Firn's logs do.
	if _, err := f.Write(make([]byte, syncs*syncSize)); err != nil {
		return 0, err
	}
	if err := f.Sync(); err != nil {
		return 0, err
	}
	var took []time.Duration
	for begun := p.now(); len(took) == 0 || len(took) < syncs && p.now().Sub(begun) < syncTime; {
		start := p.now()
		if _, err := f.WriteAt([]byte{1}, int64(len(took)*syncSize)); err != nil {
			return 0, err
		}
		if err := unix.Fdatasync(int(f.Fd())); err != nil {
			return 0, err
		}
		took = append(took, p.now().Sub(start))
	}
	slices.Sort(took)
	return took[len(took)/2], nil
}

// fileSystem returns the type of the file system that holds dir.
func (p *checkSubject) fileSystem(dir string) string {
	if real, err := filepath.EvalSymlinks(dir); err == nil {
		dir = real
	}
	text, err := os.ReadFile(p.path("proc/self/mountinfo"))
	if err != nil {
		return "unknown file system"
	}
	kind, longest := "unknown file system", -1
	for line := range strings.Lines(string(text)) {
		before, after, _ := strings.Cut(line, " - ")
		fields, source := strings.Fields(before), strings.Fields(after)
		if len(fields) < 5 || len(source) == 0 {
			continue
		}
		at := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`).Replace(fields[4])
		below := at == "/" || dir == at || strings.HasPrefix(dir, at+"/")
		if below && len(at) >= longest { // a later mount hides an earlier one
			kind, longest = source[0], len(at)
		}
	}
	return kind
}

func checkSpace(_ context.Context, p *checkSubject) (out []Finding) {
	for _, dir := range p.dirs {
		sp, err := p.space(existing(dir))
		if err != nil {
			out = append(out, Finding{State: Fail, What: err.Error(), Remedy: "name another folder"})
			continue
		}
		f := Finding{State: OK, What: fmt.Sprintf("%s: %s free of %s",
			dir, units.FormatSize(sp.FreeBytes), units.FormatSize(sp.TotalBytes))}
		used := exists(filepath.Join(dir, "up.json")) || exists(filepath.Join(dir, "disk.json"))
		switch {
		case used: // the folder's logs have allocated their space, and `firn health` knows how full it is
		case sp.FreeBytes < server.NewUpBytes:
			f.State, f.What = Fail, f.What+fmt.Sprintf("; a start takes %s before anything is stored",
				units.FormatSize(server.NewUpBytes))
		case sp.FreeBytes < 4*server.NewUpBytes:
			f.State, f.What = Warn, f.What+"; that leaves little for data"
		}
		if f.State != OK {
			f.Remedy = "name a folder with more room (`df -h` lists them), or make some: `sudo du -xh --max-depth=2 " +
				textfmt.Quote(existing(dir)) + " | sort -h | tail`"
		}
		out = append(out, f)
	}
	return out
}
