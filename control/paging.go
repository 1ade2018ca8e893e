package control

import (
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// pageTokenPrefix comes before the id of the last item of a page. Any gateway can go on from such a token.
const pageTokenPrefix = "after:"

// pageRequest is a request for a part of a list.
type pageRequest interface {
	GetPageSize() uint32
	GetPageToken() string
}

// pageOf returns the items that r asks for, and the token of the next page, if there is one. Pages are in the order of
// ids, so that no rename moves an item to a page that has been read. It reorders all.
func pageOf[T any](r pageRequest, all []T, id func(T) string) (items []T, next string, err error) {
	size, token := r.GetPageSize(), r.GetPageToken()
	if size == 0 && token == "" {
		return all, "", nil
	}
	last, ok := strings.CutPrefix(token, pageTokenPrefix)
	if !ok && token != "" {
		return nil, "", badPageToken(token)
	}
	items = slices.DeleteFunc(all, func(item T) bool { return id(item) <= last })
	slices.SortFunc(items, func(a, b T) int { return strings.Compare(id(a), id(b)) })
	if size == 0 || uint64(len(items)) <= uint64(size) {
		return items, "", nil
	}
	return items[:size], pageTokenPrefix + id(items[size-1]), nil
}

func badPageToken(token string) error {
	return block.Errorf(block.Invalid, "page token %.80q: pass next_page_token of the previous page", token)
}
