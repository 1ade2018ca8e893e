package meta

import (
	"context"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

const (
	// FilesPrefix and a volume's id make the key of its FilesMeta.
	FilesPrefix = Root + "files/"
	// FilesEnd ends the name of the volume of a shared file system.
	FilesEnd = ".fs"
	// MaxFileServers bounds the servers that are remembered for one file system.
	MaxFileServers = 8
	// FileServerSilence is how long a server may go without a report. Then it counts as gone.
	FileServerSilence = 90 * time.Second
	// fileServerRefresh is how often reports are written that differ only in their figures.
	fileServerRefresh = FileServerSilence / 3
	// fileServerMemory is how long a server that is silent stays in the list.
	fileServerMemory = 7 * 24 * time.Hour
	// maxFileServerText bounds each text of a report, in bytes.
	maxFileServerText = 512
)

// FileServer is the last report of a server of a shared file system.
type FileServer struct {
	Addr    string `json:"addr"`
	Host    string `json:"host"`
	Role    string `json:"role"`
	Problem string `json:"problem,omitempty"`
	Tenure  uint64 `json:"tenure,omitempty"`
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

// Age returns how old the report is at that time.
func (s FileServer) Age(now time.Time) time.Duration { return now.Sub(time.Unix(s.Heard, 0)) }

// FilesMeta holds notes about the servers of the file system on one volume, for health checks and
// discovery. The volume's record alone says who may write to it.
type FilesMeta struct {
	V       int            `json:"v"`
	Volume  block.VolumeID `json:"volume"`
	Servers []FileServer   `json:"servers"` // the one that reported last comes last
}

// FilesKey returns the key of a volume's FilesMeta.
func FilesKey(volume block.VolumeID) string { return FilesPrefix + volume.String() }

func decodeFiles(kv KV) (m FilesMeta, err error) {
	if kv.Exists() {
		err = decode(kv, &m, &m.V)
	}
	return m, err
}

// GetFiles returns the notes about the servers of a volume's file system, which may be none.
func GetFiles(ctx context.Context, s Store, volume block.VolumeID) (FilesMeta, error) {
	kv, err := s.Get(ctx, FilesKey(volume))
	if err != nil {
		return FilesMeta{}, err
	}
	return decodeFiles(kv)
}

// ListFiles returns the notes of all volumes that have any. Older coordinators leave those of deleted
// volumes.
func ListFiles(ctx context.Context, s Store) ([]FilesMeta, error) {
	return list(ctx, s, FilesPrefix, decodeFiles)
}

// Report notes what a server says at that time, and reports whether that is worth a write.
func (m *FilesMeta) Report(r FileServer, now time.Time) bool {
	for _, text := range []*string{&r.Addr, &r.Host, &r.Role, &r.Problem} {
		*text = strings.ToValidUTF8((*text)[:min(len(*text), maxFileServerText)], "")
	}
	r.Heard = now.Unix()
	same := func(s FileServer) bool { return s.Addr == r.Addr && s.Host == r.Host }
	if i := slices.IndexFunc(m.Servers, same); i >= 0 {
		was := m.Servers[i]
		if was.Role == r.Role && was.Tenure == r.Tenure && was.Hosts == r.Hosts && was.SizeBytes == r.SizeBytes &&
			was.Age(now).Abs() < fileServerRefresh {
			return false
		}
	}
	m.Servers = append(slices.DeleteFunc(m.Servers, func(s FileServer) bool {
		return same(s) || s.Age(now) > fileServerMemory
	}), r)
	m.Servers = m.Servers[max(0, len(m.Servers)-MaxFileServers):]
	return true
}

// ReportFileServer notes what a server says at that time, and returns the notes about all servers. Kind
// NotFound if there is no such volume.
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
