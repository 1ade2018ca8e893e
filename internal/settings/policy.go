package settings

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// CutPolicy parses the settings of a policy for backups, and returns the others. The request is nil if there is none.
func CutPolicy(all []string) (req *api.SetBackupPolicyRequest, others []string, err error) {
	for _, setting := range all {
		switch key, value, _ := strings.Cut(setting, "="); key {
		case "backup", "every", "keep", "group":
			req = cmp.Or(req, &api.SetBackupPolicyRequest{})
			if err := applyPolicy(req, key, strings.TrimSpace(value)); err != nil {
				return nil, nil, err
			}
		default:
			others = append(others, setting)
		}
	}
	return req, others, nil
}

func applyPolicy(req *api.SetBackupPolicyRequest, key, value string) error {
	unless := func(word string) *string {
		if strings.EqualFold(value, word) {
			return new(string)
		}
		return &value
	}
	switch {
	case value == "":
		return block.Errorf(block.Invalid, "%q has no value: write it as %s=VALUE, without blanks", key, key)
	case key == "backup" && strings.ContainsAny(value, ":/"): // neither quoted nor sent, since it may hold a key
		return block.Errorf(block.Invalid, "backup= takes the name of a store: `firn store add NAME URL` gives it one")
	case key == "backup":
		req.StoreName = unless("none")
	case key == "group":
		req.Group = unless("none")
	case key == "keep": // rules add up (O2), and nothing adds to all
		rules := unless("all")
		if req.Keep == nil || *rules == "" {
			req.Keep = rules
		} else if *req.Keep != "" {
			*req.Keep += "," + value
		}
	default:
		d, err := units.ParseTime(strings.ToLower(value))
		if err != nil {
			return block.Errorf(block.Invalid,
				"every=%.80q is not a time: write it as 15min, 1h or 1d, or end the backups with backup=none", value)
		}
		seconds := int64(d / time.Second)
		req.EverySeconds = &seconds
	}
	return nil
}

// Policy spells a policy as the settings that make it. p may be nil.
func Policy(p *api.BackupPolicy) string {
	if p.GetStore() == "" {
		return "backup=none"
	}
	age := units.Age(time.Duration(p.EverySeconds) * time.Second)
	every := age.String()
	if units.Minutes(every) != "" { // in keep=, m is months
		every += "in"
	}
	text := fmt.Sprintf("backup=%s every=%s keep=%s", p.Store, every, cmp.Or(p.Keep, "all"))
	if p.Group != "" {
		text += " group=" + p.Group
	}
	return text
}

// Upkeep says what the pruning and verifying of a policy's backups have come to.
func Upkeep(p *api.BackupPolicy) string {
	at := func(what string, seconds int64) string {
		if seconds == 0 {
			return "not " + what + " yet"
		}
		return what + " " + time.Unix(seconds, 0).Format("2006-01-02 15:04")
	}
	text := at("verified", p.Verified)
	if p.AddOnly {
		text += "; not pruned, since the store's keys may not delete"
	} else if p.Keep != "" {
		text += "; " + at("pruned", p.Pruned)
	}
	if p.Damage != "" {
		text += "; damaged: " + p.Damage
	}
	if p.UpkeepError != "" {
		text += "; failed: " + p.UpkeepError
	}
	return text
}
