package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// removing holds the flags of `firn backup rm`.
type removing struct {
	*console.Remote
	consent    console.Consent
	all, force bool
}

func remove(r *console.Remote) *cobra.Command {
	f := removing{Remote: r}
	cmd := &cobra.Command{
		Use: "rm URL VOLUME [BACKUP...]", Short: "Delete some or all backups of a volume", Args: cobra.MinimumNArgs(2),
		Long: `Delete backups for good, at once, with all data that no other backup needs. The others stay
whole. VOLUME is a name or a UUID. BACKUP is an id or a date as ` + "`firn backup ls`" + ` shows
them; an id needs no VOLUME. With --all, delete all backups of the volume.

No cluster is needed. The keys must be allowed to delete objects. Backups may run at the
same time. On a terminal, rm lists what will go, and asks. If a cluster answers at --api,
it learns that these backups are not lost.`,
		Example: "  firn backup rm s3://bucket/backups vm1 '2026-12-24 03:00'\n" +
			"  firn backup rm s3://bucket/backups vm1 --all --dry-run",
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			return f.run(cmd.Context(), args[0], args[1], args[2:])
		},
	}
	cmd.Flags().BoolVar(&f.all, "all", false, "delete all backups of the volume")
	cmd.Flags().BoolVar(&f.force, "force", false,
		"with --all, also delete what killed backups have stored in the last day; no backup of the volume may run")
	f.consent.RegisterWithDryRun(cmd)
	console.FlagOnly(cmd, "all", "force")
	return cmd
}

func (f *removing) run(ctx context.Context, address, volume string, words []string) error {
	switch {
	case swapped(address, volume):
		return block.Errorf(block.Invalid, "the URL comes first: firn backup rm URL VOLUME")
	case f.all && len(words) > 0:
		return block.Errorf(block.Invalid, "--all deletes all backups of the volume: give either that, or name some")
	case f.force && !f.all:
		return block.Errorf(block.Invalid, "--force goes only with --all")
	}
	s, err := openStore(f.Remote, address)
	if err != nil {
		return err
	}
	var v block.VolumeID
	var chosen []store.Entry
	err = f.Waiting(ctx, "reading the backups", func(ctx context.Context) (err error) {
		v, chosen, err = f.choose(ctx, s, volume, words)
		return err
	})
	if err != nil {
		return err
	}
	what := store.Removal{Leftovers: f.all, Force: f.force, DryRun: f.consent.DryRun}
	q := console.Question{Text: "This deletes these backups for good:"}
	if f.all {
		q.Text = fmt.Sprintf("This deletes all that %s has of volume %s, for good:", s, v)
	}
	for _, e := range chosen {
		what.Backups, q.Items = append(what.Backups, e.ID), append(q.Items, title(e))
	}
	if err := f.Confirm(ctx, f.consent, q); err != nil {
		return err
	}
	var done store.Pruned
	err = f.Waiting(ctx, "deleting backups", func(ctx context.Context) (err error) {
		done, err = s.Remove(ctx, v, what)
		return err
	})
	if err != nil && len(done.Erased)+done.Deleted == 0 {
		return err
	}
	if !what.DryRun && (tellRemoved(ctx, f.Remote, s, v, f.all) || f.unknown(ctx, chosen)) && err == nil {
		err = s.Forget(ctx, v)
	}
	if err != nil {
		err = block.Wrap(block.KindOf(err), err, "not all is deleted; `firn backup prune` deletes what no backup needs")
	}
	if done.Running > 0 {
		fmt.Fprintln(f.Err, "firn: a backup of this volume runs, or was interrupted within the last day. "+
			"What it needs stays, until a later `firn backup prune` finds it unused")
	}
	return errors.Join(err, printPruned(f.Remote, done, "", what.DryRun, "no other backup needs"))
}

// unknown reports whether the cluster that made the backups answers, and knows of no backup of their volume, as
// after the volume was deleted.
func (f *removing) unknown(ctx context.Context, removed []store.Entry) bool {
	if len(removed) == 0 || removed[len(removed)-1].Manifest == nil {
		return false
	}
	m := removed[len(removed)-1].Manifest
	ctx, cancel := context.WithTimeout(ctx, optionalTime)
	defer cancel()
	var status *api.StatusResponse
	err := f.Call(ctx, "asking the cluster", func(ctx context.Context, rpc api.AdminClient) (err error) {
		status, err = rpc.Status(ctx, &api.StatusRequest{})
		return err
	})
	if err != nil || status.ClusterId != m.Cluster.String() {
		return false
	}
	all, older, err := lastBackups(ctx, f.Remote)
	return err == nil && !older &&
		!slices.ContainsFunc(all, func(last *api.LastBackup) bool { return last.VolumeId == m.Volume.String() })
}

// choose resolves the arguments to backups of one volume.
func (f *removing) choose(ctx context.Context, s *store.Store, volume string,
	words []string) (v block.VolumeID, chosen []store.Entry, err error) {
	found, err := s.Select(ctx, volume)
	if id, bad := block.ParseUUID(volume); f.all && bad == nil && errors.Is(err, block.NotFound) {
		if there, _ := s.Volumes(ctx); slices.Contains(there, id) { // it has leftovers, but no backup
			return id, nil, nil
		}
	}
	if err != nil {
		return v, nil, err
	}
	all := slices.Concat(found...)
	last := all[len(all)-1]
	byID := len(all) == 1 && last.Is(volume) && !strings.EqualFold(last.Name(), volume)
	switch {
	case byID && (f.all || len(words) > 0):
		return v, nil, block.Errorf(block.Invalid,
			"%s is one backup: write the volume's name or UUID in its place", volume)
	case byID:
		return last.Volume, all, nil
	case !f.all && len(words) == 0:
		return v, nil, block.Errorf(block.Invalid,
			"say which backups of %s go: add ids or dates as `firn backup ls` shows them, or --all", volume)
	case f.all && len(found) > 1:
		return v, nil, s.Ambiguous(volume, found)
	case f.all:
		called := func(e store.Entry) bool { return strings.EqualFold(e.Name(), volume) }
		if last.Err == nil && !called(last) && slices.ContainsFunc(all, called) {
			return v, nil, block.Errorf(block.Invalid,
				"the volume that was called %s is called %s in its newest backup: write that name, or its UUID %s",
				volume, last.Name(), last.Volume)
		}
		return last.Volume, all, nil
	}
	for _, word := range words {
		e, err := pick(all, word, time.Local)
		if err != nil {
			return v, nil, err
		}
		if len(chosen) > 0 && e.Volume != chosen[0].Volume {
			return v, nil, s.Ambiguous(volume, found)
		}
		if !among(chosen, e) {
			chosen = append(chosen, e)
		}
	}
	return chosen[0].Volume, chosen, nil
}

// pick returns the one backup that has this id, or was taken on this day, in this minute or in this second.
func pick(all []store.Entry, word string, zone *time.Location) (store.Entry, error) {
	word = strings.TrimSpace(word)
	found := slices.DeleteFunc(slices.Clone(all), func(e store.Entry) bool { return !e.Is(word) })
	if begin, next, err := parseDate(word, zone); len(found) == 0 && err == nil {
		found = slices.DeleteFunc(slices.Clone(all), func(e store.Entry) bool {
			// A list shows the same date twice when the clocks go back.
			return e.Taken.In(zone).Format(minutes) != word && (e.Taken.Before(begin) || !e.Taken.Before(next))
		})
		if listed := store.Listed(found); len(listed) > 0 {
			found = listed
		}
	}
	switch len(found) {
	case 0:
		return store.Entry{}, block.Errorf(block.NotFound,
			"%q is neither the id nor the date of a backup of this volume: `firn backup ls` shows them", word)
	case 1:
		return found[0], nil
	}
	titles := make([]string, len(found))
	for i, e := range found {
		titles[i] = title(e)
	}
	return store.Entry{}, block.Errorf(block.Invalid, "%d backups match %s, so write their ids: %s", len(found), word,
		strings.Join(titles, ", "))
}
