package api

import "fmt"

// Key tells a backup from all others in a list.
func (b *LastBackup) Key() string { return b.GetVolumeId() + " " + b.GetStore() }

// Key tells a session from all others in a list.
func (s *ISCSISession) Key() string { return fmt.Sprintf("%s %d", s.GetGateway(), s.GetTsih()) }
