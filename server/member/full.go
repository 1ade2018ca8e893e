package member

import (
	"slices"
	"strings"
	"syscall"

	"firn.io/firn/internal/block"
)

// full reports whether a task of the server keeps failing because the file system of its data folder is full.
func (h hello) full() bool {
	return slices.ContainsFunc(h.Troubles, func(text string) bool {
		return strings.Contains(text, syscall.ENOSPC.Error()) || strings.Contains(text, syscall.EDQUOT.Error())
	})
}

// checkRoomWithout fails with kind Busy if, without s, etcd's majority would rest on a full server. Its member works
// in room that it has set aside, and ends when that is used up.
func checkRoomWithout(all []serverView, s serverView) error {
	var full []serverView
	voters, sound := 0, 0
	for _, o := range all {
		if !o.votes() {
			continue
		}
		switch voters++; {
		case o.Number == s.Number || !o.heard.up:
		case o.heard.full():
			full = append(full, o)
		default:
			sound++
		}
	}
	if len(full) == 0 || 2*sound > voters || !s.heard.up || !s.votes() {
		return nil
	}
	return block.Errorf(block.Busy,
		"without %s, etcd depends on %s, whose file system of --data is full: first make room there", s, full[0])
}
