package enroll

import (
	"encoding/json"
	"path/filepath"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/vfs"
)

// The files of a profile: the folder by which commands find their cluster, and prove themselves to it.
const (
	// ProfileFile holds a Profile. It is written last.
	ProfileFile = "cluster.json"
	// AuthoritiesFile has the authorities of the servers and of the clients, in that order.
	AuthoritiesFile = "ca.pem"
	// CertificateFile has the key, too, so that both are replaced at once.
	CertificateFile = "cert.pem"
	// MemberDir is the profile of a server, in its data folder. Only the server writes there.
	MemberDir = "member"

	profileFormat = 1
)

// Profile says where a machine's cluster is.
type Profile struct {
	Format  int             `json:"format"`
	Cluster block.ClusterID `json:"cluster"`
	Roster  Roster          `json:"roster"`
	// Self is the ID of the server that this profile belongs to. A client has none.
	Self string `json:"self,omitzero"`
}

// ProfileFiles returns the PEM files of the profile in dir.
func ProfileFiles(dir string) certs.Files {
	own := filepath.Join(dir, CertificateFile)
	return certs.Files{Cert: own, Key: own, CA: filepath.Join(dir, AuthoritiesFile)}
}

// LoadProfile reads the profile in dir. The error has kind NotFound if there is none.
func LoadProfile(dir string) (p Profile, _ error) {
	path := filepath.Join(dir, ProfileFile)
	text, err := vfs.ReadFile(vfs.NewOS(), path, maxMessageBytes)
	if err != nil {
		return p, err
	}
	if err := json.Unmarshal(text, &p); err != nil {
		return p, block.Wrap(block.Corrupt, err, "%s is damaged", path)
	}
	if p.Format > profileFormat {
		return p, block.Errorf(block.Unsupported, "%s was written by a newer firn (format %d)", path, p.Format)
	}
	return p, nil
}

// Save durably replaces the profile in dir.
func (p Profile) Save(dir string) error {
	text, err := p.encode()
	if err != nil {
		return err
	}
	return vfs.WriteFileAtomic(vfs.NewOS(), filepath.Join(dir, ProfileFile), text)
}

func (p Profile) encode() ([]byte, error) {
	p.Format = profileFormat
	text, err := json.MarshalIndent(p, "", "  ")
	return append(text, '\n'), err
}
