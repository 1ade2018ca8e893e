package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// minutes is the time layout for listing backups, and for --at.
const minutes = store.DateFormat

// List returns the backups in a store, oldest volume first: those that selector names, which is a volume or a
// backup's id, or all if it is nil. withRemoved adds the removed ones that are not deleted yet.
func List(ctx context.Context, r progress.Reporter, at Location, selector *string,
	withRemoved bool) ([]store.Entry, error) {
	s, err := openStore(r, at, "")
	if err != nil {
		return nil, err
	}
	var found [][]store.Entry
	err = r.Waiting(ctx, "reading the backups", func(ctx context.Context) (err error) {
		if selector != nil {
			found, err = s.Select(ctx, *selector)
		} else {
			found, err = s.Histories(ctx)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(found, func(a, b []store.Entry) int { return a[len(a)-1].Date.Compare(b[len(b)-1].Date) })
	all := slices.Concat(found...)
	if !withRemoved {
		all = store.Listed(all)
	}
	return all, nil
}

// Title names a backup in a line of its own.
func Title(e store.Entry) string {
	return fmt.Sprintf("%s of %s (%s)", cmp.Or(e.Name(), e.Volume.String()), e.Taken.Local().Format(minutes),
		e.ID.Short())
}

// Among reports whether all has the backup e.
func Among(all []store.Entry, e store.Entry) bool {
	return slices.ContainsFunc(all, func(other store.Entry) bool { return other.ID == e.ID })
}
