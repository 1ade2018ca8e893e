package settings

import (
	"strings"
	"testing"

	"firn.io/firn/api"
)

func TestRulesAddUp(t *testing.T) {
	for words, want := range map[string]string{"keep=7d keep=4w": "7d,4w", "keep=7d keep=all": "",
		"keep=all keep=7d": ""} {
		if r, _, err := CutPolicy(strings.Fields(words)); err != nil || r.Keep == nil || *r.Keep != want {
			t.Errorf("%s gives %v, %v", words, r, err)
		}
	}
}

// FuzzCutPolicy checks that an interval is read back as it is printed.
func FuzzCutPolicy(f *testing.F) {
	for _, seed := range []string{"backup=a every=1m keep=7d group=b quota=1G", "every=90min", "every=61s", "keep"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, words string) {
		r, _, _ := CutPolicy(strings.Fields(words))
		if every := r.GetEverySeconds(); every > 0 && every < 1<<30 {
			text := Policy(&api.BackupPolicy{Store: "a", EverySeconds: every})
			if again, _, err := CutPolicy(strings.Fields(text)); again.GetEverySeconds() != every {
				t.Errorf("%q is printed as %q, which gives %v, %v", words, text, again, err)
			}
		}
	})
}
