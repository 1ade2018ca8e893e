package meta

import (
	"context"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

const (
	// FilesPrefix, followed by a volume's id, is the key of that volume's FilesMeta.
	FilesPrefix = Root + "files/"
	// FilesEnd is the name suffix of a volume that holds a shared file system.
	FilesEnd = ".fs"
	// MaxFileServers bounds the servers that are remembered for one file system.
	MaxFileServers = 8
	// FileServerSilence is how long a server may go without a report. Then it counts as gone.
	FileServerSilence = 90 * time.Second
	// fileServerRefresh is how often a server's report is stored if only its statistics have changed.
	fileServerRefresh = FileServerSilence / 3
	// fileServerMemory is how long a server that is silent stays in the list.
	fileServerMemory = 7 * 24 * time.Hour
	// maxFileServerText bounds each text of a report, in bytes.
	maxFileServerText = 512
)

// FileServer is the last report of a server of a shared file system.
type FileServer struct {
	Addr        string `json:"addr"`
	Host        string `json:"host"`
	Role        string `json:"role"`
	Problem     string `json:"problem,omitempty"`
	AttachEpoch uint64 `json:"tenure,omitempty"`
	// Heard is the time of the report, in seconds since 1970.
	Heard     int64  `json:"heard"`
	SizeBytes int64  `json:"size,omitempty"`
	FreeBytes int64  `json:"free,omitempty"`
	Hosts     uint32 `json:"hosts,omitempty"`
	OpenFiles uint32 `json:"open,omitempty"`
	// Received and Sent are in bytes per second.
	Received int64 `json:"received,omitempty"`
	Sent     int64 `json:"sent,omitempty"`
}

// Age returns the age of the report at time now.
func (s FileServer) Age(now time.Time) time.Duration { return now.Sub(time.Unix(s.Heard, 0)) }

// FilesMeta holds notes about the servers of the file system on one volume, for health checks and
// discovery. They grant no access: only the volume's record says who may write to the volume.
type FilesMeta struct {
	V       int            `json:"v"`
	Volume  block.VolumeID `json:"volume"`
	Servers []FileServer   `json:"servers"` // in order of their last report, oldest first
}

// FilesKey returns the key of a volume's FilesMeta.
func FilesKey(volume block.VolumeID) string { return FilesPrefix + volume.String() }

func decodeFiles(kv KV) (m FilesMeta, err error) {
	if kv.Exists() {
		err = decode(kv, &m, &m.V)
	}
	return m, err
}

// GetFiles returns the notes about the servers of a volume's file system. The notes may be empty.
func GetFiles(ctx context.Context, s Store, volume block.VolumeID) (FilesMeta, error) {
	kv, err := s.Get(ctx, FilesKey(volume))
	if err != nil {
		return FilesMeta{}, err
	}
	return decodeFiles(kv)
}

// ListFiles returns the notes of all volumes that have any. The result may include deleted volumes,
// because coordinators of older builds do not remove their notes.
func ListFiles(ctx context.Context, s Store) ([]FilesMeta, error) {
	return list(ctx, s, FilesPrefix, decodeFiles)
}

// Report records a server's report, made at time now. It returns whether m changed and must be written to the store.
func (m *FilesMeta) Report(r FileServer, now time.Time) bool {
	for _, text := range []*string{&r.Addr, &r.Host, &r.Role, &r.Problem} {
		*text = strings.ToValidUTF8((*text)[:min(len(*text), maxFileServerText)], "")
	}
	r.Heard = now.Unix()
	same := func(s FileServer) bool { return s.Addr == r.Addr && s.Host == r.Host }
	if i := slices.IndexFunc(m.Servers, same); i >= 0 {
		was := m.Servers[i]
		if was.Role == r.Role && was.AttachEpoch == r.AttachEpoch && was.Hosts == r.Hosts &&
			was.SizeBytes == r.SizeBytes &&
			was.Problem == r.Problem && was.Age(now).Abs() < fileServerRefresh {
			return false
		}
	}
	m.Servers = append(slices.DeleteFunc(m.Servers, func(s FileServer) bool {
		return same(s) || s.Age(now) > fileServerMemory
	}), r)
	m.Servers = m.Servers[max(0, len(m.Servers)-MaxFileServers):]
	return true
}

// ReportFileServer stores a server's report, made at time now, and returns the notes about all servers.
// It fails with NotFound if there is no such volume.
func ReportFileServer(ctx context.Context, s Store, volume block.VolumeID, r FileServer,
	now time.Time) (m FilesMeta, err error) {
	err = attempt(ctx, "note a file server", func() (bool, error) {
		_, vkv, err := readVolume(ctx, s, volume)
		if err != nil {
			return false, err
		}
		kv, err := s.Get(ctx, FilesKey(volume))
		if err != nil {
			return false, err
		}
		if m, err = decodeFiles(kv); err != nil || !m.Report(r, now) {
			return err == nil, err
		}
		m.V, m.Volume = Format, volume
		done, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(vkv)},
			Then: []Op{Put(FilesKey(volume), encode(m), 0)}})
		return done.Succeeded, err
	})
	return m, err
}
