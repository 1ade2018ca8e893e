package meta

import (
	"context"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

const (
	// BackupsPrefix, followed by a volume's id, is the key of the volume's BackupsMeta.
	BackupsPrefix = Root + "backups/"
	// MaxBackupStores bounds the stores that are remembered for one volume.
	MaxBackupStores = 8
	// maxBackupText bounds the length of a store's URL and of an error message, in bytes.
	maxBackupText = 1024
	// BackupSilence is how long a running backup may go without reporting before it counts as failed.
	BackupSilence = 15 * time.Minute
)

// Backup is the status of a volume's backups to one store. Times are in seconds since 1970, or 0.
type Backup struct {
	// Store is the URL, without secrets.
	Store string `json:"store"`
	// Taken is the time of the snapshot in the last complete backup.
	Taken int64 `json:"taken,omitempty"`
	// Every is the time between two backups in seconds, or 0 if they are not regular.
	Every int64 `json:"every,omitempty"`
	// Heard is when a running backup last reported.
	Heard int64 `json:"heard,omitempty"`
	// Failed is when a backup last failed, and Error is the reason. A complete backup clears both.
	Failed int64  `json:"failed,omitempty"`
	Error  string `json:"error,omitempty"`
}

// At returns the status at time now. A running backup that has been silent for too long counts as failed.
func (b Backup) At(now time.Time) Backup {
	if b.Heard != 0 && now.Sub(time.Unix(b.Heard, 0)) > BackupSilence {
		b.Heard, b.Failed, b.Error = 0, b.Heard, "it was killed, or lost its connection to the cluster"
	}
	return b
}

// Overdue reports whether the next backup is late by more than half of the interval.
func (b Backup) Overdue(now time.Time) bool {
	return b.Every > 0 && b.Taken > 0 && now.Unix()-b.Taken-b.Every > b.Every/2
}

// BackupsMeta holds notes about the backups of one volume. Only health checks use it. The object store is the
// only authority on which backups exist.
type BackupsMeta struct {
	V      int            `json:"v"`
	Volume block.VolumeID `json:"volume"`
	Stores []Backup       `json:"stores"` // ordered by last report, oldest first
}

// BackupsKey returns the key of a volume's BackupsMeta.
func BackupsKey(volume block.VolumeID) string { return BackupsPrefix + volume.String() }

func decodeBackups(kv KV) (b BackupsMeta, err error) {
	if kv.Exists() {
		err = decode(kv, &b, &b.V)
	}
	return b, err
}

// GetBackups returns the notes about a volume's backups. V is 0 if no backup has ever reported.
func GetBackups(ctx context.Context, s Store, volume block.VolumeID) (BackupsMeta, error) {
	kv, err := s.Get(ctx, BackupsKey(volume))
	if err != nil {
		return BackupsMeta{}, err
	}
	return decodeBackups(kv)
}

// ListBackups returns the notes of all volumes that have any. This may include deleted volumes, because
// older coordinators do not remove their notes.
func ListBackups(ctx context.Context, s Store) ([]BackupsMeta, error) {
	return list(ctx, s, BackupsPrefix, decodeBackups)
}

// Report records a backup's progress at time now: done if r.Taken is set, failed if r.Error is set, and
// otherwise still running.
func (m *BackupsMeta) Report(r Backup, now time.Time) {
	cut := func(text string) string { return strings.ToValidUTF8(text[:min(len(text), maxBackupText)], "") }
	b := Backup{Store: cut(r.Store)}
	if i := slices.IndexFunc(m.Stores, func(one Backup) bool { return one.Store == b.Store }); i >= 0 {
		b = m.Stores[i].At(now)
		m.Stores = slices.Delete(m.Stores, i, i+1)
	}
	if r.Every > 0 {
		b.Every = r.Every
	}
	switch {
	case r.Taken > 0:
		b = Backup{Store: b.Store, Every: b.Every, Taken: max(b.Taken, r.Taken)}
		// Forget one-off attempts at stores that never got a backup: their URLs were most likely typos.
		m.Stores = slices.DeleteFunc(m.Stores, func(one Backup) bool {
			return one.Taken == 0 && one.Every == 0 && one.At(now).Heard == 0
		})
	case r.Error != "":
		b.Heard, b.Failed, b.Error = 0, now.Unix(), cut(r.Error)
	default:
		b.Heard = now.Unix()
	}
	if len(m.Stores) >= MaxBackupStores { // regular backups are the last to be forgotten
		i := max(0, slices.IndexFunc(m.Stores, func(one Backup) bool { return one.Every == 0 }))
		m.Stores = slices.Delete(m.Stores, i, i+1)
	}
	m.Stores = append(m.Stores, b)
}

// ChangeBackups changes the notes about a volume's backups. change may be called several times. It fails with
// NotFound if there is no such volume.
func ChangeBackups(ctx context.Context, s Store, volume block.VolumeID, change func(*BackupsMeta)) error {
	return attempt(ctx, "note a backup", func() (bool, error) {
		_, vkv, err := readVolume(ctx, s, volume)
		if err != nil {
			return false, err
		}
		kv, err := s.Get(ctx, BackupsKey(volume))
		if err != nil {
			return false, err
		}
		m, err := decodeBackups(kv)
		if err != nil {
			return false, err
		}
		change(&m)
		m.V, m.Volume = Format, volume
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(vkv)},
			Then: []Op{Put(BackupsKey(volume), encode(m), 0)}})
		return r.Succeeded, err
	})
}
