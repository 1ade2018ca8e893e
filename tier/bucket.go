package tier

import (
	"context"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// Bucket stores bytes under names, which are paths that checkName accepts. Its methods are safe for
// concurrent use and return soon after ctx has ended. Kinds of errors: NotFound (for a name, never
// for the bucket), Denied, and Unavailable if nothing is lost but the call fails (see
// Passing). The error messages say where the problem is and what to do. They contain no secrets.
//
// Bucket demands only weak guarantees, so that every store can provide them. Once Put of a new name has
// returned, that name can be read. Before that, a reader gets the whole object or nothing. Nothing
// depends on conditional writes.
type Bucket interface {
	// Put stores p under a name. Only a store's id and its claim are ever replaced by other bytes. Put returns nil
	// once the bucket has confirmed that it holds p. After an error, the bucket may or may not hold p. Put does not
	// change p. The caller may change it afterwards, but only after a success: a failed Put may still be running.
	Put(ctx context.Context, name string, p []byte) error
	// Get returns the n bytes at off, or fewer if the object ends before that. The error is of kind
	// NotFound if there is no such name.
	Get(ctx context.Context, name string, off, n int64) ([]byte, error)
	// Delete removes a name. It is not an error if the name does not exist.
	Delete(ctx context.Context, name string) error
	// List calls the callback for every item in a folder, until the callback returns false. The folder is "" or
	// a path that ends with a slash. Names of folders end with a slash. Names whose Put has not finished are
	// left out.
	List(ctx context.Context, folder string, each func(Item) bool) error
	// Next returns the names of up to max objects in a folder that sort after the name `after`, in byte
	// order. If there are fewer than max, there are no more. Next may return the name of a subfolder
	// instead of the objects in it, and names whose Put has not finished.
	Next(ctx context.Context, folder, after string, max int) ([]string, error)
	// Heard returns a counter that increases as data arrive from the bucket. It stays 0 if the
	// implementation cannot observe that.
	Heard() uint64
	// String returns the bucket's URL, without secrets.
	String() string
}

// Item is an object or a subfolder in a listing. A subfolder has only a name.
type Item struct {
	Name string
	Size int64 // bytes
	// Stored is when the object was last written, by the store's own clock. It is zero if the store does not say.
	Stored time.Time
	// Archived is set if the object's storage class allows no reads until somebody retrieves it.
	Archived bool
}

// maxName bounds the length of a name in bytes. S3 allows 1024, including the prefix.
const maxName = 512

// checkName accepts only paths whose components are plain words. Every kind of bucket stores such names
// unchanged, and no such name can escape its folder.
func checkName(name string) error {
	ok := len(name) <= maxName
	for _, word := range strings.Split(name, "/") {
		ok = ok && word != "" && word[0] != '.' && !strings.HasSuffix(word, ".tmp") &&
			strings.Trim(word, nameLetters) == ""
	}
	if !ok {
		return block.Errorf(block.Invalid,
			"%q is no name of a cold object: words of letters, digits and -_. with slashes between them, %d bytes at most",
			name, maxName)
	}
	return nil
}

const nameLetters = regionLetters + "."
