package tier

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"math"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

const (
	// timeout is the timeout for one call of a bucket, even if its caller has a later deadline.
	timeout = time.Minute
	// dirCalls bounds the file system calls in flight. A call that hangs, for example because a
	// network file system is down, goes on after its caller has given up.
	dirCalls = 32
)

// dirBucket is a Bucket in a file system. Each object is a file. The file gets its name only when all
// of its content is durable.
type dirBucket struct {
	fs    vfs.FS
	dir   string
	calls chan struct{}
	// concealed is set once conceal has run.
	concealed atomic.Bool
	// temporary maps a folder to the names of the temporary files in its last listing, if it had any.
	temporary sync.Map
}

// NewDir returns the bucket in the folder dir. Only MakeDir creates dir. The bucket never does: a missing
// dir may mean that its disk is not mounted, and creating it would let cold data fill the file system that holds
// the mount point.
func NewDir(fs vfs.FS, dir string) Bucket {
	return &dirBucket{fs: fs, dir: path.Clean(dir), calls: make(chan struct{}, dirCalls)}
}

// Heard implements Bucket.
func (f *dirBucket) Heard() uint64 { return 0 }

// inURL escapes the characters of a path that have another meaning in a URL.
var inURL = strings.NewReplacer("%", "%25", "#", "%23", "?", "%3F")

func (f *dirBucket) String() string { return "file://" + inURL.Replace(f.dir) }

// exists returns an error if the folder itself is missing. It may block.
func (f *dirBucket) exists() error {
	_, err := f.fs.Stat(f.dir)
	if err != nil && block.KindOf(err) == block.NotFound {
		return refusal(ErrRefused, "there is no such folder: mount it, or make a new one with mkdir")
	}
	return err
}

// absent returns nil if dir, which could not be found, really is not there. A link to a disk that is not mounted
// cannot be found either, but is no empty folder. It may block.
func (f *dirBucket) absent(dir string) error {
	if dir == f.dir {
		return cmp.Or(f.exists(), block.Errorf(block.Unavailable, "the folder was away for a moment"))
	}
	names, err := f.fs.List(path.Dir(dir))
	if errors.Is(err, block.NotFound) {
		return f.absent(path.Dir(dir))
	}
	if slices.Contains(names, path.Base(dir)) {
		if _, err := f.fs.Stat(dir); err != nil { // otherwise it was made just now
			return refusal(ErrRefused, "%s is a link that leads nowhere: mount what it points to", dir)
		}
	}
	return err
}

// MakeDir creates the folder of b, if b is a folder that does not exist. made reports whether it
// attempted to create the folder.
func MakeDir(ctx context.Context, b Bucket) (made bool, err error) {
	f, ok := b.(*dirBucket)
	if !ok {
		return false, nil
	}
	return within(ctx, f, func() (bool, error) {
		if f.exists() == nil {
			return false, nil
		}
		return true, f.fs.MkdirAll(f.dir)
	})
}

// fail converts an error of the file system to one of a Bucket's kinds.
func (f *dirBucket) fail(err error) error {
	switch kind := block.KindOf(err); {
	case kind == block.NotFound:
		return err
	case kind == block.Denied:
		return block.Wrap(kind, err, "%s: Firn's user may not use the folder", f)
	case kind == block.NoSpace && !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE):
		return &refusalError{block.Wrap(block.Unavailable, err,
			"%s: the file system is full, or a quota on it is used up: make room there", f), ErrFull}
	case errors.Is(err, syscall.EROFS):
		return &refusalError{block.Wrap(block.Unavailable, err,
			"%s: the file system is read-only: mount it for writing; if it was, see the disk's health", f), ErrReadOnly}
	}
	return block.Wrap(block.Unavailable, err, "%s", f)
}

// within runs the function do in a goroutine and returns its result. It returns early if ctx ends or the call
// times out.
func within[T any](ctx context.Context, f *dirBucket, do func() (T, error)) (none T, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	late := func() error {
		return block.Wrap(block.Unavailable, context.Cause(ctx),
			"%s does not answer; see whether its file system hangs", f)
	}
	if ctx.Err() != nil {
		return none, late()
	}
	select {
	case f.calls <- struct{}{}:
	case <-ctx.Done():
		return none, late()
	}
	type answer struct {
		v   T
		err error
	}
	answered := make(chan answer, 1)
	go func() {
		v, err := do()
		<-f.calls
		answered <- answer{v, err}
	}()
	select {
	case a := <-answered:
		if a.err != nil {
			return none, f.fail(a.err)
		}
		return a.v, nil
	case <-ctx.Done():
		return none, late()
	}
}

// Put implements Bucket.
func (f *dirBucket) Put(ctx context.Context, name string, p []byte) error {
	file := path.Join(f.dir, name)
	_, err := within(ctx, f, func() (struct{}, error) {
		f.conceal()
		err := f.write(file, p)
		if err != nil && block.KindOf(err) == block.NotFound {
			if err = f.exists(); err == nil {
				err = f.fs.MkdirAll(path.Dir(file))
			}
			if err == nil {
				err = f.write(file, p)
			}
		}
		return struct{}{}, err
	})
	return err
}

const (
	// tempMark precedes the random part in the name of a temporary file. No object's name contains it.
	tempMark = "~"
	// tempLetters is the length of that part: 60 bits. Some encrypting file systems allow only short names.
	tempLetters = 12
)

// objectOf returns the name that a file in a folder has, or gets when it is finished.
func objectOf(file string) string {
	if name, temporary := strings.CutSuffix(file, vfs.TempSuffix); temporary {
		name, _, _ = strings.Cut(name, tempMark) // older builds have no random part
		return cmp.Or(name, file)
	}
	return file
}

// write stores p in a temporary file of its own, verifies that, and renames it. Another process may be writing the same
// file, and so may an earlier call that has timed out.
func (f *dirBucket) write(file string, p []byte) error {
	temp := file + tempMark + rand.Text()[:tempLetters] + vfs.TempSuffix
	w, err := f.fs.Open(temp, vfs.Create|vfs.Exclusive, vfs.ClassOther)
	if err != nil {
		return err
	}
	if err = vfs.WriteAndClose(w, p); err == nil {
		err = f.verify(temp, p)
	}
	if err == nil {
		err = f.fs.Rename(temp, file)
	}
	if err != nil {
		f.fs.Remove(temp) // if this fails, Next lists the name and Delete retries
		return err
	}
	return f.fs.SyncDir(path.Dir(file))
}

// verify compares a file with the data written. It bypasses the page cache where the system allows that.
func (f *dirBucket) verify(name string, want []byte) error {
	file, err := f.fs.Open(name, vfs.ReadOnly, vfs.ClassOther)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := file.DropCache(); err != nil {
		return err
	}
	got := make([]byte, len(want)+1)
	n, err := file.ReadAt(got, 0)
	if err != nil && err != io.EOF {
		return err
	}
	if !bytes.Equal(got[:n], want) {
		return block.Errorf(block.Unavailable, "%s was written and reads otherwise; see the disk's health", name)
	}
	return nil
}

// Get implements Bucket.
func (f *dirBucket) Get(ctx context.Context, name string, off, n int64) ([]byte, error) {
	return within(ctx, f, func() ([]byte, error) {
		file, err := f.fs.Open(path.Join(f.dir, name), vfs.ReadOnly, vfs.ClassOther)
		if err != nil {
			if block.KindOf(err) == block.NotFound {
				err = cmp.Or(f.exists(), err)
			}
			return nil, err
		}
		defer file.Close()
		p := make([]byte, n)
		got, err := file.ReadAt(p, off)
		if err == io.EOF {
			err = nil
		}
		if errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG) || errors.Is(err, syscall.EISDIR) {
			err = &refusalError{block.Wrap(block.Unavailable, err, "see the disk's health"), ErrUnreadable}
		}
		return p[:got], err
	})
}

// Delete implements Bucket. It also removes those temporary files of the name that the last listing has seen. To look
// for others would take a listing for each object.
func (f *dirBucket) Delete(ctx context.Context, name string) error {
	file := path.Join(f.dir, name)
	dir, base := path.Dir(file), path.Base(file)
	seen, _ := f.temporary.Load(dir)
	temps, _ := seen.([]string)
	temps = slices.DeleteFunc(slices.Clone(temps), func(temp string) bool { return objectOf(temp) != base })
	_, err := within(ctx, f, func() (struct{}, error) {
		found := false
		for _, name := range append(temps, base) {
			err := f.fs.Remove(path.Join(dir, name))
			if err != nil && block.KindOf(err) != block.NotFound {
				return struct{}{}, err
			}
			found = found || err == nil
		}
		if !found {
			return struct{}{}, f.exists()
		}
		return struct{}{}, f.fs.SyncDir(dir)
	})
	return err
}

// List implements Bucket.
func (f *dirBucket) List(ctx context.Context, under string, each func(Item) bool) error {
	items, err := f.list(ctx, under, "", math.MaxInt, false)
	for _, item := range items {
		if !each(item) {
			break
		}
	}
	return err
}

// Next implements Bucket.
func (f *dirBucket) Next(ctx context.Context, under, after string, max int) (names []string, err error) {
	items, err := f.list(ctx, under, after, max, true)
	for _, item := range items {
		names = append(names, item.Name)
	}
	return names, err
}

// list works like Next. If unfinished is false, it leaves out the names that have only a temporary file.
func (f *dirBucket) list(ctx context.Context, under, after string, max int, unfinished bool) ([]Item, error) {
	return within(ctx, f, func() ([]Item, error) {
		dir := path.Join(f.dir, under)
		names, err := f.fs.List(dir)
		if err != nil {
			if block.KindOf(err) == block.NotFound {
				err = f.absent(dir)
			}
			return nil, err
		}
		var temps []string
		for i, name := range names {
			if names[i] = objectOf(name); names[i] != name {
				temps = append(temps, name)
			}
		}
		if len(temps) > 0 {
			f.temporary.Store(dir, temps)
		} else {
			f.temporary.Delete(dir)
		}
		slices.Sort(names)
		var found []Item
		for _, name := range slices.Compact(names) {
			if len(found) >= max {
				break
			}
			if under+name <= after {
				continue
			}
			info, err := f.fs.Stat(path.Join(dir, name))
			switch {
			case err != nil && block.KindOf(err) != block.NotFound:
				return nil, err
			case err != nil && !unfinished:
				continue
			case err == nil && info.IsDir:
				name, info = name+"/", vfs.Info{}
			}
			found = append(found, Item{Name: under + name, Size: info.Size, Stored: info.Modified})
		}
		return found, nil
	})
}
