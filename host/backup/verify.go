package backup

import (
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// Verify reads all that the backups in a store need: those that selector names, which is a volume or a
// backup's id, or all if it is empty. It returns an error of kind Corrupt if any is damaged or lost. The backups are
// nil if none was found, or the check broke off.
func Verify(ctx context.Context, r image.Remote, at Location, selector string) ([]store.Verified, error) {
	s, err := openStore(r, at, "")
	if err != nil {
		return nil, err
	}
	return queryAnyCluster(ctx, r, s).verify(ctx, selector)
}

func (k *knownBackups) verify(ctx context.Context, text string) ([]store.Verified, error) {
	var selected [][]store.Entry
	none := block.Errorf(block.NotFound, "%s has no backup to check: see that the URL is right, and the store mounted",
		k.store)
	err := k.Waiting(ctx, "reading the backups", func(ctx context.Context) (err error) {
		if text == "" {
			selected, err = k.store.Histories(ctx)
		} else if selected, err = k.store.Select(ctx, text); errors.Is(err, block.NotFound) {
			none, err = err, nil
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	k.warnOfExposed(ctx)
	found := []store.Verified{}
	var bad []error
	var volumes []block.VolumeID
	for _, of := range selected {
		if !of[0].Is(text) { // the loss of a later backup says nothing about the one that is asked for
			of, volumes = store.Listed(of), append(volumes, of[0].Volume)
		}
		for _, e := range of {
			if warning := e.Warning(); warning != "" {
				k.Warn(warning)
			}
		}
		all, unread := store.Manifests(of)
		if bad = append(bad, unread...); len(all) == 0 {
			continue
		}
		some, err := k.store.Verify(ctx, all, k.Meter(all[len(all)-1].Name))
		k.Progress("")
		if err != nil {
			return nil, err
		}
		found = append(found, some...)
	}
	wanted := named(text, volumes...)
	if text == "" {
		wanted = func(*api.LastBackup) bool { return true }
	}
	lost, err := k.losses(ctx, wanted, found)
	switch {
	case len(found)+len(bad) > 0:
		err = errors.Join(damage(found, bad), err)
	case err == nil && len(lost) == 0:
		return nil, none
	default:
		found = nil
	}
	if len(lost) > 0 {
		lost = append(lost, block.Errorf(block.Corrupt,
			"make a new backup; if there will be none to that store, `firn backup dismiss VOLUME URL` ends this error"))
	}
	return found, errors.Join(append(lost, err)...)
}

// damage returns the errors of verified backups. bad has one for each manifest that cannot be read.
func damage(found []store.Verified, bad []error) error {
	damaged := len(bad)
	for _, v := range found {
		if v.Err != nil {
			damaged++
		}
	}
	if damaged == 0 {
		return nil
	}
	return errors.Join(append(bad, block.Errorf(block.Corrupt,
		"%d %s damaged: any others can be restored, and `firn backup VOLUME URL --full` makes one that needs no older one",
		damaged, map[bool]string{true: "backup is", false: "backups are"}[damaged == 1]))...)
}

// warnOfExposed names the plain backups that lie beside encrypted ones.
func (k *knownBackups) warnOfExposed(ctx context.Context) {
	folders, err := k.store.Exposed(ctx)
	if err != nil {
		k.Warnf("unencrypted backups beside the encrypted ones would go unnoticed: %v", err)
	}
	for _, folder := range folders {
		k.Warnf("%s has unencrypted data in %s, probably from an older build: upgrade that, and delete the folder or move it to another store",
			k.store, folder)
	}
}
