package api

import (
	"fmt"
	"time"
)

// TooFarBehind reports whether the standby's backup is older than it should be.
func (s *Standby) TooFarBehind() bool { return s.BehindSeconds > s.MaxLagSeconds }

// Lag says how far the standby is behind, as in "1m30s behind".
func (s *Standby) Lag() string {
	text := fmt.Sprint(time.Duration(s.BehindSeconds)*time.Second, " behind")
	if s.Backup == "" {
		text = "waiting for its first backup"
	}
	if s.TotalBytes > 0 {
		text += fmt.Sprintf(" (copying, at %d %%)", s.DoneBytes*100/s.TotalBytes)
	}
	return text
}

// WorstLag returns how many seconds the volume is behind as a standby, or else the slowest of its standbys.
func (v *Volume) WorstLag() (seconds int64, known bool) {
	for _, s := range append([]*Standby{v.Standby}, v.Standbys...) {
		seconds, known = max(seconds, s.GetBehindSeconds()), known || s.GetBackup() != ""
	}
	return seconds, known
}
