package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
	store "firn.io/firn/tier/backup"
)

// verifiedView is a backup with what `firn backup verify` has found, as --json shows it.
type verifiedView struct {
	backupView
	// DamagedChunks counts the 4 MiB chunks that cannot be restored. Error is the reason for one of them.
	DamagedChunks int    `json:"damaged_chunks"`
	Error         string `json:"error,omitempty"`
}

func verify(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "verify URL [VOLUME]", Short: "Read and check everything that backups need", Args: cobra.RangeArgs(1, 2),
		Long: `Read all objects that the backups need, or those of one volume or one backup, and check them
as a restore would. Damaged backups are named, and the exit status is 11. It is 3 if there is
no backup to check.

No cluster is needed. If one answers at --api, the last backups that it has made there must be
in the store, too, and 'firn health' learns of those that are lost or damaged.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			frugal()
			s, err := openStore(r, args[0])
			if err != nil {
				return err
			}
			return askAnyCluster(cmd.Context(), r, s).verify(cmd.Context(), strings.Join(args[1:], ""))
		},
	}
}

// verify checks the backups that text selects, or all if it is empty, and reports the result.
func (k *known) verify(ctx context.Context, text string) error {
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
		return err
	}
	var found []store.Verified
	var bad []error
	var volumes []block.VolumeID
	for _, of := range selected {
		if !of[0].Is(text) { // the loss of a later backup says nothing about the one that is asked for
			of, volumes = store.Listed(of), append(volumes, of[0].Volume)
		}
		for _, e := range of {
			if warning := e.Warning(); warning != "" {
				fmt.Fprintln(k.Err, "firn:", warning)
			}
		}
		all, unread := store.Manifests(of)
		if bad = append(bad, unread...); len(all) == 0 {
			continue
		}
		some, err := k.store.Verify(ctx, all, image.Progress(k.Remote, all[len(all)-1].Name))
		k.Progress("")
		if err != nil {
			return err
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
		err = errors.Join(report(k.Remote, found, bad), err)
	case err == nil && len(lost) == 0:
		return none
	}
	if len(lost) > 0 {
		lost = append(lost, block.Errorf(block.Corrupt,
			"make a new backup; if there will be none to that store, `firn backup dismiss VOLUME URL` ends this error"))
	}
	return errors.Join(append(lost, err)...)
}

// report prints what was verified. bad has an error for each manifest that cannot be read.
func report(r *console.Remote, found []store.Verified, bad []error) error {
	damaged := len(bad)
	views := make([]verifiedView, len(found))
	for i, v := range found {
		views[i] = verifiedView{backupView: view(v.Manifest), DamagedChunks: v.Damaged}
		if v.Err != nil {
			damaged++
			views[i].Error = v.Err.Error()
		}
	}
	err := r.Print(views, func(w io.Writer) {
		fmt.Fprintln(w, "VOLUME\tTAKEN\tSIZE\tRESULT")
		for _, v := range found {
			result := "good"
			if v.Err != nil {
				lost := min(int64(v.Damaged)*block.ChunkBytes, v.SizeBytes)
				result = fmt.Sprintf("%s lost: %v", units.FormatSize(lost), v.Err)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", v.Name, v.Taken.Local().Format(minutes),
				units.FormatSize(v.SizeBytes), result)
		}
	})
	if err == nil && damaged > 0 {
		err = block.Errorf(block.Corrupt,
			"%d %s damaged: any others can be restored, and `firn backup VOLUME URL --full` makes one that needs no older one",
			damaged, map[bool]string{true: "backup is", false: "backups are"}[damaged == 1])
	}
	return errors.Join(append(bad, err)...)
}
