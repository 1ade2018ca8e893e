// Package backup keeps backups of volumes in an object store, from which they can be restored without
// the original cluster. docs/internals/format/backup.md describes the contents of the store.
package backup

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// Limits of the format.
const (
	// formatVersion is the format of each backup that can do without formatShared, in which a table may name
	// objects of other volumes. No backup has format 2, which is that of the fence.
	formatVersion = 1
	formatShared  = 3
	// PartChunks is the number of chunks in a part. A volume is divided into parts, and each part has one table,
	// which lists the objects of its chunks.
	PartChunks = 8192
	// MaxObjects is how many objects a chunk may be spread over. At that limit, the smallest are merged.
	MaxObjects = 16
	// maxDiskBytes bounds the size of a volume in a backup, and so the number of its tables.
	maxDiskBytes = 512 << 40
	// maxManifestBytes bounds a manifest: a volume of 512 TiB has 16384 tables.
	maxManifestBytes = 4 << 20
	partBytes        = PartChunks * block.ChunkBytes
	// maxName bounds the length of a volume's name, which consists of nameLetters.
	maxName     = 63
	nameLetters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_."
)

func isKnownFormat(n int) bool { return n == formatVersion || n == formatShared }

// ID names a backup.
type ID [16]byte

func (id ID) String() string { return block.FormatUUID(id) }

// Short returns the first digits of the id, which are enough to name a backup.
func (id ID) Short() string { return id.String()[:shortID] }

// MarshalText implements encoding.TextMarshaler.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (id *ID) UnmarshalText(p []byte) (err error) {
	*id, err = block.ParseUUID(string(p))
	return err
}

// Ref names a backup in a store.
type Ref struct {
	Volume block.VolumeID `json:"volume"`
	ID     ID             `json:"id"`
}

// Ref returns the name of the backup.
func (m *Manifest) Ref() Ref { return Ref{m.Volume, m.ID} }

func (m *Manifest) entry() Entry { return Entry{Volume: m.Volume, ID: m.ID, Taken: m.Taken} }

// Manifest describes a backup. A backup exists once its manifest does.
type Manifest struct {
	Format  int             `json:"format"`
	ID      ID              `json:"id"`
	Cluster block.ClusterID `json:"cluster"`
	Volume  block.VolumeID  `json:"volume"`
	// Name is the volume's name when the backup was made.
	Name      string `json:"name"`
	SizeBytes int64  `json:"size_bytes"`
	// Taken is the time of the snapshot that the backup holds.
	Taken    time.Time      `json:"taken"`
	Snapshot block.VolumeID `json:"snapshot"`
	Settings Settings       `json:"settings"`
	// StoredBytes is the size of the objects that this backup has added to the store.
	StoredBytes int64 `json:"stored_bytes"`
	// ReusedBytes is the size of the objects that it has reused from interrupted backups.
	ReusedBytes int64 `json:"reused_bytes,omitempty"`
	// Sequence is higher than that of each backup of the volume that was complete when this one began. It is 0 in
	// backups of older builds.
	Sequence uint64 `json:"sequence,omitempty"`
	// Follows names earlier backups that Sequence says nothing about.
	Follows []ID `json:"follows,omitempty"`
	// Origin is the backup of another volume that this volume's history last started from, if any. It may be gone.
	Origin *Ref `json:"origin,omitempty"`
	// Lenders are the other volumes whose objects the tables name.
	Lenders []block.VolumeID `json:"lenders,omitempty"`
	// Tables are in the order of their parts. A part without data has none.
	Tables []TableRef `json:"tables"`
	// Warnings is not stored. Find fills it with what the user should know about its choice.
	Warnings []string `json:"-"`
	// Narrow is not stored. It tells Write to spread no chunk over more objects than older builds can read.
	Narrow bool `json:"-"`
}

// Settings holds the volume's settings. The fields have the same meaning and units as in the admin API.
type Settings struct {
	BlockSize  uint32 `json:"block_size"`
	Replicas   uint32 `json:"replicas"`
	ReadOnly   bool   `json:"read_only,omitempty"`
	QuotaBytes int64  `json:"quota_bytes,omitempty"`
	// TierAfterSeconds is 0 for the default, and -1 for never.
	TierAfterSeconds int64 `json:"tier_after_seconds,omitempty"`
	// Snapshots is the volume's snapshot schedule, such as daily:7.
	Snapshots string `json:"snapshots,omitempty"`
	// Closed means that access rules guarded the volume.
	Closed bool `json:"closed,omitempty"`
	// IOPSLimit and BandwidthLimit are 0 for none.
	IOPSLimit      int64 `json:"iops_limit,omitempty"`
	BandwidthLimit int64 `json:"bandwidth_limit,omitempty"`
	// Policy is zero if the cluster did not back up the volume by itself.
	Policy Policy `json:"policy,omitzero"`
}

// Policy says how a cluster backs up a volume. Store is a name in that cluster, and need not mean this store.
type Policy struct {
	Store        string `json:"store"`
	EverySeconds int64  `json:"every_seconds"`
	Keep         string `json:"keep,omitempty"`
	Group        string `json:"group,omitempty"`
}

// TableRef identifies a table, with a size and hash to verify its content.
type TableRef struct {
	Part   int    `json:"part"`
	Bytes  int    `json:"bytes"`
	SHA256 string `json:"sha256"`
}

func sum(p []byte) string {
	s := sha256.Sum256(p)
	return hex.EncodeToString(s[:])
}

// parts returns the number of parts that a volume of that size has.
func parts(bytes int64) int { return int((bytes + partBytes - 1) / partBytes) }

// chunksOf returns how many chunks of a volume of that size are in a part.
func chunksOf(bytes int64, part int) int {
	left := bytes - int64(part)*partBytes
	return int(min(PartChunks, (left+block.ChunkBytes-1)/block.ChunkBytes))
}

// encode returns the manifest as it is stored: a line of JSON, and a line with its SHA-256.
func (m *Manifest) encode() ([]byte, error) {
	p, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	return append(p, "\n"+sum(p)+"\n"...), nil
}

func damaged(format string, args ...any) error {
	return block.Errorf(block.Corrupt, "this is no whole manifest of a backup: "+format, args...)
}

// parseManifest decodes and checks a manifest. Kinds of errors: Corrupt, and Unsupported for a newer
// format.
func parseManifest(p []byte) (*Manifest, error) {
	text, check, found := bytes.Cut(p, []byte("\n"))
	if !found || string(check) != sum(text)+"\n" {
		return nil, damaged("its checksum is wrong")
	}
	// Check the version first, since a newer format may have other fields.
	var is struct{ Format int }
	if err := json.Unmarshal(text, &is); err != nil {
		return nil, damaged("%v", err)
	}
	if is.Format > formatVersion && !isKnownFormat(is.Format) {
		return nil, block.Errorf(block.Unsupported,
			"the backup has format %d, and this build of Firn knows %d and %d: use a newer one",
			is.Format, formatVersion, formatShared)
	}
	m := &Manifest{}
	if err := json.Unmarshal(text, m); err != nil {
		return nil, damaged("%v", err)
	}
	if !isKnownFormat(m.Format) || m.SizeBytes <= 0 || m.SizeBytes > maxDiskBytes {
		return nil, damaged("it has format %d and a volume of %d bytes", m.Format, m.SizeBytes)
	}
	if m.Name == "" || len(m.Name) > maxName || strings.Trim(m.Name, nameLetters) != "" {
		return nil, damaged("%.80q is no name of a volume", m.Name)
	}
	m.Sequence = min(m.Sequence, maxSequence)
	next := 0
	for _, t := range m.Tables {
		if t.Part < next || t.Part >= parts(m.SizeBytes) || t.Bytes <= 0 || t.Bytes > maxTableBytes {
			return nil, damaged("it has a table of %d bytes for part %d", t.Bytes, t.Part)
		}
		next = t.Part + 1
	}
	return m, nil
}

// table returns the manifest's reference to a part's table. ok is false for a part without data.
func (m *Manifest) table(part int) (ref TableRef, ok bool) {
	i, ok := slices.BinarySearchFunc(m.Tables, part, func(t TableRef, part int) int { return t.Part - part })
	if !ok {
		return ref, false
	}
	return m.Tables[i], true
}
