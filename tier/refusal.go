package tier

import (
	"errors"

	"firn.io/firn/internal/block"
)

// The reasons for which a store that works refuses a request. Test for them with errors.Is. Such an error is of kind
// Unavailable, since nothing is lost, but it lasts until a person acts or a lock ends.
var (
	// ErrFull means that the store takes no more data: it has no room, or a quota is used up.
	ErrFull = errors.New("the store is full")
	// ErrReadOnly means that the store takes no changes.
	ErrReadOnly = errors.New("the store is read-only")
	// ErrLocked means that a retention period or a legal hold protects the object.
	ErrLocked = errors.New("the object is locked")
	// ErrArchived means that the object must be retrieved from an archive before it can be read.
	ErrArchived = errors.New("the object is archived")
	// ErrUnreadable means that a folder has the object, but its file system fails to read it.
	ErrUnreadable = errors.New("the object cannot be read")
	// ErrRefused stands for every other reason that the store states.
	ErrRefused = errors.New("the store refuses")
)

// refusalError is an error with one of the reasons above. The reason adds nothing to its text.
type refusalError struct {
	error
	reason error
}

func (e *refusalError) Unwrap() []error { return []error{e.error, e.reason} }

func refusal(reason error, format string, args ...any) error {
	return &refusalError{block.Errorf(block.Unavailable, format, args...), reason}
}

// Passing reports whether err, an error of a Bucket, may pass by itself, so that a retry is worth the wait.
func Passing(err error) bool {
	var r *refusalError
	return block.KindOf(err) == block.Unavailable && !errors.As(err, &r)
}
