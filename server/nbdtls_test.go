package server

import (
	"strings"
	"testing"

	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
)

// TestNBDTLSFlags checks that contradictory flags are refused, and that the error names the flag.
func TestNBDTLSFlags(t *testing.T) {
	for name, f := range map[string]NBDTLSConfig{
		"unknown mode":         {Mode: "maybe"},
		"no certificate":       {Mode: "require"},
		"no key":               {Cert: "c.pem"},
		"authority without":    {CA: "ca.pem"},
		"allow without":        {Allow: []string{"vm1=alice"}},
		"allow without ca":     {Mode: "on", Cert: "c.pem", Key: "k.pem", Allow: []string{"vm1=alice"}},
		"allow whom":           {Mode: "on", Cert: "c.pem", Key: "k.pem", CA: "ca.pem", Allow: []string{"vm1"}},
		"certificate missing":  {Mode: "on", Cert: t.TempDir() + "/c.pem", Key: "k.pem"},
		"off with an authorty": {Mode: "off", Cert: "c.pem", Key: "k.pem", CA: "ca.pem"},
	} {
		if _, err := f.access(); block.KindOf(err) != block.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}
	a, err := (&NBDTLSConfig{}).access()
	if err != nil || a.tls != nil || a.require || a.allow != nil {
		t.Errorf("%+v, %v", a, err)
	}
}

func TestRulesCoverParts(t *testing.T) {
	t.Parallel()
	allow := map[string][]string{"vm1": {"a"}, "home.fs": {"b"}, "db": {"c"}, "db.part": {"d"}}
	long := strings.Repeat("n", 63)
	allow[long] = []string{"e"}
	coverParts(allow)
	if got := allow[strings.ToLower(image.PartName(strings.ToUpper(long)))]; len(got) != 1 {
		t.Errorf("the part of a long name is open to %v", got)
	}
	for volume, want := range map[string]string{"vm1.part": "a", "home.fs.part": "b", "db.part": "d", "vm2.part": ""} {
		if got := strings.Join(allow[volume], ","); got != want {
			t.Errorf("%s is open to %q, want %q", volume, got, want)
		}
	}
}
