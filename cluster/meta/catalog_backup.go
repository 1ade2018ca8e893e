package meta

import (
	"cmp"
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
	// backupSkew is how far ahead of now the time of a backup may be before a clock counts as wrong.
	backupSkew = 15 * time.Minute
	// BackupSnapshotPrefix, followed by a backup's UUID, is the name of that backup's snapshot.
	BackupSnapshotPrefix = "backup-"
)

// BackupOf returns the UUID of the backup that a snapshot is named after. ok is false for any other name.
func BackupOf(snapshot string) (id [16]byte, ok bool) {
	text, ok := strings.CutPrefix(snapshot, BackupSnapshotPrefix)
	id, err := block.ParseUUID(text)
	return id, ok && err == nil
}

// BackupText returns a store's URL or an error message as the catalog keeps it.
func BackupText(text string) string {
	return strings.ToValidUTF8(text[:min(len(text), maxBackupText)], "")
}

// Backup is the status of a volume's backups to one store. Times are in seconds since 1970, or 0.
type Backup struct {
	// Store is the URL, without secrets. It is empty if the command was given no valid one.
	Store string `json:"store"`
	// Encrypted says that the last complete backup had a store key or, while there is none, the last attempt. It
	// serves only for advice. Older builds do not report it, and drop it.
	Encrypted bool `json:"encrypted,omitempty"`
	// Taken is the time of the snapshot in the last complete backup.
	Taken int64 `json:"taken,omitempty"`
	// ID is that backup's UUID, and Sequence its place among the volume's backups in the store. Older builds do
	// not report them, and drop them.
	ID       string `json:"id,omitempty"`
	Sequence uint64 `json:"sequence,omitempty"`
	// Lost says in which way a command has found that the store no longer has that backup.
	Lost string `json:"lost,omitempty"`
	// Every is the time between two backups in seconds, or 0 if they are not regular.
	Every int64 `json:"every,omitempty"`
	// Since is when the first backup was announced. It counts only while there is no complete one.
	Since int64 `json:"since,omitempty"`
	// Heard is when a running backup last reported.
	Heard int64 `json:"heard,omitempty"`
	// Failed is when a backup last failed, and Error is the reason. A complete backup clears both.
	Failed int64  `json:"failed,omitempty"`
	Error  string `json:"error,omitempty"`
}

// At returns the status at time now. A running backup that has been silent for too long counts as failed.
func (b Backup) At(now time.Time) Backup {
	if b.Heard != 0 && now.Sub(time.Unix(b.Heard, 0)).Abs() > BackupSilence {
		b.Heard, b.Failed, b.Error = 0, b.Heard, "it was killed, or lost its connection to the cluster"
	}
	return b
}

// Ahead reports whether the time that the next backup is counted from is in the future, so that a clock is or
// was wrong.
func (b Backup) Ahead(now time.Time) bool {
	return cmp.Or(b.Taken, b.Since) > now.Add(backupSkew).Unix()
}

// Overdue reports whether the next backup, which may be the first, is late by more than half of the interval.
// That is assumed if a wrong clock hides the age of the last one.
func (b Backup) Overdue(now time.Time) bool {
	from := cmp.Or(b.Taken, b.Since)
	return b.Every > 0 && from > 0 && (now.Unix()-from-b.Every > b.Every/2 || b.Ahead(now))
}

// Holds reports whether a snapshot was taken for a backup to b's store. If the snapshot does not name its store,
// only that of the last backup is recognized.
func (b Backup) Holds(s Snapshot) bool {
	id, ok := BackupOf(s.Name)
	switch {
	case !ok:
		return false
	case s.Store != "":
		return s.Store == b.Store
	case b.ID != "":
		return block.FormatUUID(id) == b.ID
	}
	return b.Taken != 0 && s.Created == b.Taken
}

// BackupsMeta holds notes about the backups of one volume. The object store is the only authority on which
// backups exist. The notes tell when it has lost one (O3).
type BackupsMeta struct {
	V      int            `json:"v"`
	Volume block.VolumeID `json:"volume"`
	Stores []Backup       `json:"stores"` // ordered by last report, oldest first
	// Origin lets the next backup store less. Older builds drop it.
	Origin *BackupOrigin `json:"origin,omitempty"`
}

// BackupOrigin is the backup of another volume that a volume was last filled from.
type BackupOrigin struct {
	Volume block.VolumeID `json:"volume"`
	// Backup is the backup's UUID.
	Backup string `json:"backup"`
	// Snapshot, unless it is zero, is a snapshot of the filled volume with exactly the backup's content.
	Snapshot block.VolumeID `json:"snapshot,omitzero"`
}

// SetBackupOrigin notes which backup the next one of a volume can build on.
func SetBackupOrigin(ctx context.Context, s Store, volume block.VolumeID, o BackupOrigin) error {
	return ChangeBackups(ctx, s, volume, func(m *BackupsMeta) { m.Origin = &o })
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
	return sortedList(ctx, s, BackupsPrefix, decodeBackups, nil)
}

// Report records a backup's progress at time now: done if r.Taken is set, failed if r.Error is set, merely
// expected if r.Since is set, and otherwise still running. Which backup is the last one never depends on
// their times (O4). Report returns the stores that it has forgotten to make room.
func (m *BackupsMeta) Report(r Backup, now time.Time) (forgotten []Backup) {
	b := Backup{Store: BackupText(r.Store)}
	if i := m.index(b.Store); i >= 0 {
		b = m.Stores[i].At(now)
		m.Stores = slices.Delete(m.Stores, i, i+1)
	}
	if r.Every > 0 {
		b.Every = r.Every
	}
	if b.Taken == 0 {
		b.Encrypted = r.Encrypted
	}
	if b.Taken == 0 && (b.Since == 0 || b.Ahead(now)) {
		b.Since = now.Unix()
	}
	switch {
	case r.Taken > 0 && r.Sequence > 0 && r.Sequence < b.Sequence && b.Lost == "": // a later one has overtaken it
		b.Heard, b.Failed, b.Error = 0, 0, ""
	case r.Taken > 0:
		if i := m.index(""); i >= 0 && b.Taken == 0 && b.Every > 0 { // the invalid URL has been corrected
			m.Stores = slices.Delete(m.Stores, i, i+1)
		}
		b = Backup{Store: b.Store, Every: b.Every, Taken: r.Taken, ID: r.ID, Sequence: r.Sequence,
			Encrypted: r.Encrypted}
	case r.Error != "":
		b.Heard, b.Failed, b.Error = 0, now.Unix(), BackupText(r.Error)
	case r.Since == 0:
		b.Heard = now.Unix()
	}
	for len(m.Stores) >= MaxBackupStores {
		// Regular backups are the last to be forgotten. Before them go those with a warning.
		i := slices.IndexFunc(m.Stores, func(one Backup) bool {
			return one.Every == 0 && one.Heard == 0 && one.Failed == 0 && one.Lost == ""
		})
		if i < 0 {
			i = max(0, slices.IndexFunc(m.Stores, func(one Backup) bool { return one.Every == 0 }))
		}
		forgotten = append(forgotten, m.Stores[i])
		m.Stores = slices.Delete(m.Stores, i, i+1)
	}
	m.Stores = append(m.Stores, b)
	return forgotten
}

func (m *BackupsMeta) index(store string) int {
	return slices.IndexFunc(m.Stores, func(one Backup) bool { return one.Store == store })
}

// Correct replaces the last backup in the store of was by is, unless another one than was is the last by now. If
// is has no time, all backups were removed on purpose. The store is then forgotten and returned, unless a backup
// to it runs or has failed.
func (m *BackupsMeta) Correct(was, is Backup, now time.Time) (forgotten []Backup) {
	i := m.index(was.Store)
	if i < 0 || m.Stores[i].ID != was.ID || m.Stores[i].Taken != was.Taken {
		return nil
	}
	b := &m.Stores[i]
	if is.Taken == 0 && b.Heard == 0 && b.Failed == 0 {
		forgotten = []Backup{*b}
		m.Stores = slices.Delete(m.Stores, i, i+1)
		return forgotten
	}
	b.Taken, b.ID, b.Sequence, b.Lost = is.Taken, is.ID, is.Sequence, is.Lost
	if is.Taken == 0 {
		b.Since = now.Unix()
	}
	return nil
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
