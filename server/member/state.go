package member

import (
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/vfs"
)

// The files of a server, beside those of its profile.
const (
	stateFile = "server.json"
	// spareFile repeats stateFile. No backup could stand in for that, since its clocks would be old (M3).
	spareFile = "server-spare.json"
	// serversCAFile has only the authority of the servers. Nodes and etcd trust no other.
	serversCAFile = "servers-ca.pem"
	copyFile      = "etcd-copy.json.gz"

	stateFormat   = 1
	maxStateBytes = 1 << 20
)

// Tier holds the settings of the cold tier that a new server takes over.
type Tier struct {
	URL string `json:"url"`
	// After and Keep are in nanoseconds.
	After int64 `json:"after"`
	Keep  int64 `json:"keep"`
}

// admission is what a server gets when it joins.
type admission struct {
	Cluster block.ClusterID `json:"cluster,omitzero"`
	// Self has the address that the server uses now, which the roster may not have yet.
	Self   enroll.Server `json:"self,omitzero"`
	Roster enroll.Roster `json:"roster,omitzero"`
	// ServersCA and ClientsCA are the authorities with their keys. Every server has them, so none is special.
	ServersCA string `json:"servers_ca,omitzero"`
	ClientsCA string `json:"clients_ca,omitzero"`
	Tier      Tier   `json:"tier,omitzero"`
}

// savedState is the content of stateFile. All other files of the folder are made from it, or from etcd.
type savedState struct {
	Format int `json:"format"`
	admission
	// Claim is stored before an invitation is used, so that an attempt can be repeated.
	Claim string `json:"claim,omitzero"`
	// Founder is the vote of an empty server with --peers. Elected means that all have voted for this one (M6).
	Founder enroll.Address `json:"founder,omitzero"`
	Elected bool           `json:"elected,omitzero"`
	// Fresh means that the files of the empty single server that this one was may still be there.
	Fresh bool `json:"fresh,omitzero"`
	// Removed says why this server never runs again.
	Removed string `json:"removed,omitzero"`
	// Clock rises while the server runs. Told has its value for each other server, and Seen theirs, by ID (M3).
	Clock uint64            `json:"clock"`
	Told  map[string]uint64 `json:"told,omitempty"`
	Seen  map[string]uint64 `json:"seen,omitempty"`
	// Absences is by the ID of the absent server. An entry goes when that one is heard again.
	Absences map[string]absence `json:"absences,omitempty"`
	// Invitations are those that this server has issued.
	Invitations []invitation `json:"invitations,omitempty"`
}

// admit makes the server a member.
func (s *savedState) admit(a admission) {
	s.admission, s.Claim, s.Founder, s.Elected = a, "", "", false
}

// WithoutState says what to do about a member that has lost its state.
const WithoutState = "unless this is the cluster's only server, a backup of it is too old: run `firn server rm` on another server (`firn rescue` if no majority is left), move this data folder and the contents of each --disk away, and join anew"

// loadState returns the empty state if the folder has none.
func loadState(dir string, log *slog.Logger) (savedState, error) {
	s, err := readState(filepath.Join(dir, stateFile))
	spare, spareErr := readState(filepath.Join(dir, spareFile))
	switch {
	case errors.Is(err, block.Unsupported):
	case spareErr == nil && (err != nil || spare.Self.ID == s.Self.ID && spare.Clock > s.Clock):
		log.Warn("server.json is damaged, missing or old; its spare is used", "folder", dir, "err", err)
		return spare, nil
	case err != nil && block.KindOf(err) == block.NotFound:
		return s, nil
	}
	return s, err
}

func readState(path string) (s savedState, _ error) {
	text, err := vfs.ReadFile(vfs.NewOS(), path, maxStateBytes)
	if err != nil {
		return s, err
	}
	switch err = json.Unmarshal(text, &s); {
	case s.Format > stateFormat:
		return s, block.Errorf(block.Unsupported, "%s was written by a newer firn (format %d)", path, s.Format)
	case err != nil:
	case s.Format == 0:
		err = errors.New("it names no format")
	case s.Self.ID != "" && s.Removed == "":
		_, _, err = s.issuers()
	}
	if err != nil {
		return s, block.Errorf(block.Corrupt, "%s is damaged (%v), and has no spare; %s", path, err, WithoutState)
	}
	return s, nil
}

// state returns the current state. Its slices and maps must not be modified.
func (m *Member) state() *savedState { return m.current.Load() }

// save changes the state, unless change or the disk fails.
func (m *Member) save(change func(*savedState) error) error {
	m.saving.Lock()
	defer m.saving.Unlock()
	s := *m.state()
	s.Format, s.Seen, s.Invitations = stateFormat, maps.Clone(s.Seen), slices.Clone(s.Invitations)
	if err := change(&s); err != nil {
		return err
	}
	text, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return err
	}
	text = append(text, '\n')
	if err := m.write(stateFile, text); err != nil {
		return err
	}
	if m.write(spareFile, text) != nil { // a full file system must not prevent a restart
		_ = vfs.NewOS().Remove(filepath.Join(m.dir, spareFile)) // if it stays, its clocks show that it is old
	}
	m.current.Store(&s)
	return nil
}

// write durably replaces a file, unless it has that content: a full file system must not prevent a restart.
func (m *Member) write(name string, text []byte) error {
	disk, path := vfs.NewOS(), filepath.Join(m.dir, name)
	end, stored := m.disk.begin(), false
	defer func() { end(stored) }()
	if was, err := vfs.ReadFile(disk, path, maxStateBytes); err == nil && slices.Equal(was, text) {
		return nil
	}
	stored = true
	if err := disk.MkdirAll(m.dir); err != nil {
		return err
	}
	return vfs.WriteFileAtomic(disk, path, text)
}
